-- Removes expired copies of locks from the server record, KEYS[1], one page of 1,024 fields at a
-- time. `entries.lua` has their format. These functions are put in front of `quarantine.lua`, whose
-- `sweep` decides when the next page is due.
--
-- The fields are read by their names, because the ACL user for locks has no permission for HSCAN.
local PAGES, FIELDS_OF_PAGE = 64, 1024

-- The approximate memory of an empty field, in bytes.
local FIELD_BYTES = 64

-- Deletes the fields if the user may run HDEL, and returns how many it has deleted. On Redis 7 and
-- later, it asks for that permission first, to keep denials out of the server's `ACL LOG`.
local function delete_fields(fields)
  local is_known, is_allowed = pcall(function() return redis.acl_check_cmd('HDEL', KEYS[1], fields[1]) end)
  if is_known and not is_allowed then return 0 end
  local deleted = redis.pcall('HDEL', KEYS[1], unpack(fields))
  return type(deleted) == 'number' and deleted or 0
end

-- Removes the copies that have expired before `now` from one page. Returns the number of bytes that
-- this has freed, and whether the page still has a copy.
local function sweep_page(page, now)
  local fields, changes, empty, freed, has_entry = {}, {}, {}, 0, false
  for i = 1, FIELDS_OF_PAGE do
    fields[i] = string.format('entries:%04x', page * FIELDS_OF_PAGE + i - 1)
  end
  local function without_ended(ends) return ends - now < 0 and '' end
  for i, lines in ipairs(redis.call('HMGET', KEYS[1], unpack(fields))) do
    local kept = lines and string.gsub(lines, '(%d+) [^\n]*\n', without_ended)
    if kept ~= lines then
      changes[#changes + 1] = fields[i]
      changes[#changes + 1] = kept
      freed = freed + #lines - #kept
    end
    if kept == '' then empty[#empty + 1] = fields[i] elseif kept then has_entry = true end
  end
  if #changes > 0 then redis.pcall('HSET', KEYS[1], unpack(changes)) end
  if #empty > 0 then freed = freed + FIELD_BYTES * delete_fields(empty) end
  return freed, has_entry
end
