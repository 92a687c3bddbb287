-- The operations of `RedisRecords`. The guide `redis_records` describes the stored format.
--
-- KEYS: the index `expiry`, the index `unfinished`, and then the hashes of the entries.
-- ARGV: the operation; '', or after the error NOINFO the fields of INFO that the caller has read; the Unix
-- time of the caller; and the arguments of the operation.
--
-- Redis does not undo the writes of a script that fails. So each operation changes an entry with a single command, adds
-- it to an index before that command, and removes it from an index afterwards. Readers check the entries that an index
-- names.
--
-- Each operation declares all keys that it uses. While a cluster migrates the slot, its owner refuses a script unless it
-- has all of these keys. So an entry that has moved never looks like a missing one.
--
-- The script has no `#!lua` line. With that line, Redis 7 would refuse the whole script on a full server.
local expiry, unfinished, entry = KEYS[1], KEYS[2], KEYS[3]
local operation, callers_info, now = ARGV[1], ARGV[2], tonumber(ARGV[3])

-- Returns a table if scripts can't run INFO.
local function info(section)
  return callers_info == '' and redis.pcall('INFO', section) or callers_info
end

local function field(text, name)
  return string.match(text, '\n' .. name .. ':([^\r]*)')
end

-- Returns an error if this server may not have the latest records, or may evict records.
local function unsafe_settings()
  local replication = info('replication')
  if type(replication) ~= 'string' then return redis.error_reply('NOINFO in scripts') end
  if field(replication, 'role') == 'slave' then return redis.error_reply('READONLY replica') end
  local memory = info('memory')
  local policy = field(memory, 'maxmemory_policy') or ''
  if policy == '' or policy == 'noeviction' or string.sub(policy, 1, 9) == 'volatile-' then return nil end
  -- Other servers have other names for policies that evict any key. A server that does not report its limit may have one.
  if string.sub(policy, 1, 8) ~= 'allkeys-' or field(memory, 'maxmemory') ~= '0' then
    return redis.error_reply('EVICTS ' .. policy)
  end
end

-- Fails if a new request could not be stored, removed or replayed after its handler has run. No command here
-- changes anything, because no id is empty.
local function rehearse_the_end()
  -- The first write fails if the server is full or read-only.
  redis.call('ZADD', expiry, 'XX', 0, '')
  redis.call('ZREM', expiry, '')
  if #redis.call('HGETALL', entry) == 0 then redis.call('DEL', entry) end
end

-- Compares decimal strings, because a number of Lua is exact only up to 2^53.
local function is_larger(token, other)
  if #token ~= #other then return #token > #other end
  return token > other
end

-- Returns the state and the token of the entry, or nothing if the entry is missing or has expired.
local function live_entry()
  local version, state, token, expires_at =
    unpack(redis.call('HMGET', entry, 'version', 'state', 'token', 'expires_at'))
  if not (version or state or expires_at) or (tonumber(expires_at) or math.huge) <= now then return nil end
  if version ~= '1' or not state then return 'unknown' end
  return state, token
end

-- The clock of the server has to agree. Otherwise an instance whose clock is far ahead would delete live records. Some
-- servers do not tell their time.
local function expired_until()
  return math.min(now, tonumber(redis.pcall('TIME')[1]) or now)
end

-- Lets the later writes of this script exceed `maxmemory`. Redis checks the limit only at the first write of a script,
-- and always allows a removal. This one changes nothing, because no id is empty.
local function ignore_memory_limit()
  redis.call('ZREM', expiry, '')
end

if operation == 'find' then
  local state = live_entry()
  -- A stored response never changes, so any server may replay it.
  if not state or state == 'attempt' then
    local refusal = unsafe_settings()
    if refusal then return refusal end
  end
  if state then return redis.call('HGETALL', entry) end
  -- The handler may run next.
  rehearse_the_end()
  return {}
end

-- `existing` says what happens to a live attempt: 'keep', 'replace', or 'find', which returns any live entry instead.
if operation == 'write' then
  local id, existing = ARGV[4], ARGV[5]
  local new = {}
  for at = 6, #ARGV, 2 do new[ARGV[at]] = ARGV[at + 1] end
  local begins = new.state == 'attempt'
  local state, token = live_entry()
  -- A response is stored and replayed whatever the settings are, because its work is done.
  local refusal = begins and (not state or state == 'attempt') and unsafe_settings()
  if refusal then return refusal end
  if state and existing == 'find' then return redis.call('HGETALL', entry) end
  if state and (state ~= 'attempt' or existing == 'keep' or is_larger(token, new.token)) then return 0 end
  -- A full server refuses only new requests. Those that have begun can still finish, or be recovered.
  if state or not begins then ignore_memory_limit() end
  redis.call('ZADD', expiry, new.expires_at, id)
  if begins then redis.call('ZADD', unfinished, new.started_at, id) end
  redis.call('HSET', entry, unpack(ARGV, 6))
  if not begins then redis.call('ZREM', unfinished, id) end
  return 1
end

if operation == 'abort' then
  local id = ARGV[4]
  local version, state, token = unpack(redis.call('HMGET', entry, 'version', 'state', 'token'))
  if version ~= '1' or state ~= 'attempt' or token ~= ARGV[5] then return 0 end
  redis.call('DEL', entry)
  redis.call('ZREM', unfinished, id)
  redis.call('ZREM', expiry, id)
  return 1
end

if operation == 'unfinished_ids' then
  return unsafe_settings() or redis.call('ZRANGE', unfinished, ARGV[4], ARGV[5])
end

if operation == 'read' then
  local entries = {}
  for at = 3, #KEYS do entries[at - 2] = redis.call('HGETALL', KEYS[at]) end
  return entries
end

if operation == 'expired_ids' then
  return redis.call('ZRANGEBYSCORE', expiry, '-inf', expired_until(), 'LIMIT', 0, ARGV[4])
end

if operation == 'delete_expired' then
  local deadline, deleted = expired_until(), 0
  ignore_memory_limit()
  for at = 3, #KEYS do
    local id = ARGV[at + 1]
    local expires_at = redis.call('HGET', KEYS[at], 'expires_at')
    if expires_at and tonumber(expires_at) > deadline then
      -- A request has replaced the entry since the index was read, or the index was wrong.
      redis.call('ZADD', expiry, expires_at, id)
    else
      deleted = deleted + redis.call('DEL', KEYS[at])
      redis.call('ZREM', unfinished, id)
      redis.call('ZREM', expiry, id)
    end
  end
  return deleted
end

return redis.error_reply('ERR unknown operation')
