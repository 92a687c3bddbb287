-- Entries: copies of the locks in the record of the server, KEYS[1], which has no time to live. This text stands in
-- front of `with_entries.lua` and of `quarantine.lua`. `key_reader/entries.rs` reads the same stored format.
--
-- The field `entries:<4 hexadecimal digits of the SHA-1 of the key>` has a line `<end in ms since 1970> <token> <key>`
-- for each of its locks. A write drops the lines of its field that have ended, and `sweep.lua` drops the others.
-- With 3 digits, 100,000 held locks make each call about ten times as expensive.

-- Returns the entry of a key. It has no `token` if the key has no entry, and `left` is its remaining time in ms.
local function read_entry(key, now)
  local field = 'entries:' .. string.sub(redis.sha1hex(key), 1, 4)
  local name = string.gsub(key, '[\n%%]', {['\n'] = '%0A', ['%'] = '%25'})
  local entry = {field = field, name = name, left = 0, other_lines = ''}
  local lines = redis.call('HMGET', KEYS[1], field)[1] or ''
  for line, ends, token, its_name in string.gmatch(lines, '((%d+) (%S+) ([^\n]*)\n)') do
    local left = ends - now
    if left >= 0 and its_name == name then
      entry.token, entry.left = token, left
    elseif left >= 0 then
      entry.other_lines = entry.other_lines .. line
    end
  end
  return entry
end

local function write_entry(entry, token, ends)
  local line = string.format('%.0f ', ends) .. token .. ' ' .. entry.name .. '\n'
  redis.call('HSET', KEYS[1], entry.field, entry.other_lines .. line)
end
