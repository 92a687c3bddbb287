-- Eviction-proof copies of locks, which the scripts call `entries`. They are stored in the server
-- record, KEYS[1], which has no TTL. These functions are put in front of `with_entries.lua` and
-- `quarantine.lua`. `diagnostics/key_reader/lock_copies.rs` reads the same stored format.
--
-- The copy of a lock is the line `<expiry in ms since 1970> <token> <key>` in the field
-- `entries:<first 4 hexadecimal digits of the SHA-1 of the key>`. Several locks can share a field.
-- A write drops the expired lines of its own field, and `sweep.lua` drops those of all other
-- fields. With only 3 digits the fields would be longer: at 100,000 held locks, each call would
-- cost about ten times as much.
local sha1hex, find, sub = redis.sha1hex, string.find, string.sub

local function field_of(key)
  return 'entries:' .. sub(sha1hex(key), 1, 4)
end

-- Escapes newlines and `%` in a key. Most keys have neither, and two plain searches cost much less than `gsub`.
local function name_of(key)
  if not (find(key, '\n', 1, true) or find(key, '%', 1, true)) then return key end
  return (string.gsub(key, '[\n%%]', {['\n'] = '%0A', ['%'] = '%25'}))
end

-- Looks for the copy of the lock `name` in `lines`, the value of one field. Returns its token or
-- nil, its remaining time in ms, and the unexpired lines of other locks.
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

-- Returns a table with the copy of one lock, to pass to `write_entry`. Its `token` is nil if the
-- lock has no copy.
local function read_entry(key, now)
  local entry = {field = field_of(key), name = name_of(key)}
  entry.token, entry.left, entry.other_lines = find_entry(redis.call('HMGET', KEYS[1], entry.field)[1] or '', entry.name, now)
  return entry
end

local function write_entry(entry, token, ends)
  redis.call('HSET', KEYS[1], entry.field, with_line(entry.other_lines, ends, token, entry.name))
end
