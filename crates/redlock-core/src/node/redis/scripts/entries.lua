-- Entries: copies of the locks in the server record, KEYS[1], which has no TTL. These functions are put in front of
-- `with_entries.lua` and `quarantine.lua`. `diagnostics/key_reader/entries.rs` reads the same stored format.
--
-- The field `entries:<4 hexadecimal digits of the SHA-1 of the key>` has a line `<end in ms since 1970> <token> <key>`
-- for each of its locks. A write drops the lines of its field that have ended, and `sweep.lua` drops the others.
-- With 3 digits, 100,000 held locks make each call about ten times as expensive.
local sha1hex, find, sub = redis.sha1hex, string.find, string.sub

local function field_of(key)
  return 'entries:' .. sub(sha1hex(key), 1, 4)
end

-- Escapes newlines and `%` in a key. Most keys have neither, and two plain searches cost much less than `gsub`.
local function name_of(key)
  if not (find(key, '\n', 1, true) or find(key, '%', 1, true)) then return key end
  return (string.gsub(key, '[\n%%]', {['\n'] = '%0A', ['%'] = '%25'}))
end

-- Returns the token of the entry with this name or nil, its remaining time in ms, and the live lines of other locks.
local function find_entry(lines, name, now)
  local token, left, other_lines, at = nil, 0, '', 1
  while at <= #lines do
    local first, last, ends, its_token, its_name = find(lines, '(%d+) (%S+) ([^\n]*)\n', at)
    if not first then break end
    local its_left = ends - now
    if its_left >= 0 and its_name == name then
      token, left = its_token, its_left
    elseif its_left >= 0 then
      other_lines = other_lines .. sub(lines, first, last)
    end
    at = last + 1
  end
  return token, left, other_lines
end

-- A cache of formatted expiry times. Formatting a number is slow, and the locks of one call usually expire together.
local formatted_ends = {}

local function with_line(other_lines, ends, token, name)
  formatted_ends[ends] = formatted_ends[ends] or string.format('%.0f ', ends)
  return other_lines .. formatted_ends[ends] .. token .. ' ' .. name .. '\n'
end

-- Returns the entry of a single key. It has no `token` if the key has no entry.
local function read_entry(key, now)
  local entry = {field = field_of(key), name = name_of(key)}
  entry.token, entry.left, entry.other_lines = find_entry(redis.call('HMGET', KEYS[1], entry.field)[1] or '', entry.name, now)
  return entry
end

local function write_entry(entry, token, ends)
  redis.call('HSET', KEYS[1], entry.field, with_line(entry.other_lines, ends, token, entry.name))
end
