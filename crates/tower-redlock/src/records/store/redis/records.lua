-- The operations of `RedisRecords`, whose API docs describe the stored format.
--
-- KEYS: the index `expiry`, the index `unfinished`, and then the hashes of the entries.
-- ARGV: the operation, `settings`, the caller's Unix time, and the arguments of the operation.
--
-- `settings` says how to check the server:
-- - '': run INFO.
-- - 'file': run INFO, and also require an append-only file.
-- - 'safe': skip the check, which has just passed on this connection.
-- - Anything else is INFO text, which the caller has read itself after the error NOINFO.
--
-- Redis does not roll back a failed script. So each operation changes an entry with one command,
-- adds its id to an index before that command, and removes it from an index afterwards. An index
-- may thus have stale ids, and readers check the entry itself.
--
-- Each operation declares all of its keys. While a cluster migrates the hash slot, a node rejects a
-- script unless it has all declared keys, so an entry that has moved never looks missing.
--
-- There is no `#!lua` line, because with one Redis 7 rejects the whole script on a full server.
local call, ARGV = redis.call, ARGV
local expiry, unfinished, entry = KEYS[1], KEYS[2], KEYS[3]
local operation, settings, now = ARGV[1], ARGV[2], tonumber(ARGV[3])

-- Returns an error if the server is a replica, may evict records, or lacks a required AOF.
local function unsafe_settings()
  if settings == 'safe' then return nil end
  local reads_info = settings == '' or settings == 'file'
  -- Returns the text of an INFO section, or an error table if the server forbids INFO in scripts.
  local function info(section) return reads_info and redis.pcall('INFO', section) or settings end
  local function field(text, name) return string.match(text, '\n' .. name .. ':([^\r]*)') end
  local replication = info('replication')
  if type(replication) ~= 'string' then return redis.error_reply('NOINFO in scripts') end
  if field(replication, 'role') == 'slave' then return redis.error_reply('READONLY replica') end
  if settings == 'file' and field(info('persistence'), 'aof_enabled') == '0' then
    return redis.error_reply('NOFILE no append-only file')
  end
  local memory = info('memory')
  local policy = field(memory, 'maxmemory_policy') or ''
  if policy == '' or policy == 'noeviction' or string.sub(policy, 1, 9) == 'volatile-' then return nil end
  -- Of the remaining policies, only `allkeys-*` with `maxmemory` 0 is safe. An unknown policy or an
  -- unreported limit may evict records.
  if string.sub(policy, 1, 8) ~= 'allkeys-' or field(memory, 'maxmemory') ~= '0' then
    return redis.error_reply('EVICTS ' .. policy)
  end
end

-- Dry-runs the commands that are needed after the handler, so that a full server or a missing
-- permission fails the request before any work is done. Nothing changes, because the empty id is in
-- no index, and DEL runs only on a missing key.
local function rehearse_the_end()
  -- The first write fails if the server is full or read-only.
  call('ZADD', expiry, 'XX', '0', '')
  call('ZREM', expiry, '')
  if #call('HGETALL', entry) == 0 then call('DEL', entry) end
end

-- Compares tokens as decimal strings, because Lua numbers are exact only up to 2^53.
local function is_larger(token, other)
  if #token ~= #other then return #token > #other end
  return token > other
end

-- Returns the state and the token of the entry, or nothing if the entry is missing or has expired.
local function live_entry()
  local version, state, token, expires_at =
    unpack(call('HMGET', entry, 'version', 'state', 'token', 'expires_at'))
  if not (version or state or expires_at) or (tonumber(expires_at) or math.huge) <= now then return nil end
  if version ~= '1' or not state then return 'unknown' end
  return state, token
end

-- Lets the later writes of this script exceed `maxmemory`. Redis checks the limit only at a
-- script's first write, and always allows ZREM. This ZREM removes nothing, because no id is empty.
local function ignore_memory_limit()
  call('ZREM', expiry, '')
end

if operation == 'find' then
  local state = live_entry()
  -- Check the server unless a response was found. A response never changes, so even a replica may
  -- replay it.
  if not state or state == 'attempt' then
    local refusal = unsafe_settings()
    if refusal then return refusal end
  end
  -- With 'safe', the role was not checked. This no-op write fails if the server has become a
  -- replica since the last check.
  if state == 'attempt' and settings == 'safe' then ignore_memory_limit() end
  if state then return call('HGETALL', entry) end
  -- There is no entry, so the handler may run next. Make sure that its response can be stored.
  rehearse_the_end()
  -- With `safe_to_repeat`, the first HSET comes after the handler, too late to notice a missing
  -- permission. HSET has no no-op form, so ask the ACL, which works from Redis 7 on.
  local is_known, is_allowed = pcall(function() return redis.acl_check_cmd('HSET', entry, 'state', '') end)
  if is_known and not is_allowed then return redis.error_reply('NOPERM the user may not run HSET') end
  return {}
end

-- `existing` says what to do with an unexpired in-progress record: 'keep' or 'replace' it. With
-- 'find', any unexpired entry is returned instead. The field values follow, in the order of
-- `format::encode`. The field names are not sent, because each argument costs Redis time.
if operation == 'write' then
  local id, existing, new_state, new_token, expires_at, fingerprint, started_at, status, headers, trailers, body =
    unpack(ARGV, 4)
  local begins = new_state == 'attempt'
  local state, token = live_entry()
  -- Check the server's settings only before storing an in-progress record. A response is saved even
  -- on an unsafe server, because its work is done.
  local refusal = begins and (not state or state == 'attempt') and unsafe_settings()
  if refusal then return refusal end
  if existing == 'find' then
    if state then return call('HGETALL', entry) end
    -- The writes below detect a full or read-only server, so only check the permissions that are
    -- needed after the handler. Asking the ACL is cheaper than the dry run, but raises an error
    -- before Redis 7, and for a renamed command.
    local is_known, is_allowed = pcall(function()
      local may = redis.acl_check_cmd
      return may('ZREM', expiry, '') and may('DEL', entry) and may('HGETALL', entry)
    end)
    if not (is_known and is_allowed and settings == 'safe') then rehearse_the_end() end
  end
  if state and (state ~= 'attempt' or existing == 'keep' or is_larger(token, new_token)) then return 0 end
  -- A full server rejects only new requests. A request that has begun can still store its response,
  -- or be recovered.
  if begins then
    if state then ignore_memory_limit() end
    call('ZADD', expiry, expires_at, id)
    call('ZADD', unfinished, started_at, id)
  elseif type(redis.pcall('ZADD', expiry, expires_at, id)) ~= 'number' then
    -- The server may be full, so retry without the memory limit. Any other error occurs again, and
    -- ends the script.
    ignore_memory_limit()
    call('ZADD', expiry, expires_at, id)
  end
  call('HSET', entry, 'version', '1', 'state', new_state, 'token', new_token, 'expires_at', expires_at,
    'fingerprint', fingerprint, 'started_at', started_at, 'status', status, 'headers', headers, 'trailers', trailers,
    'body', body)
  if not begins then call('ZREM', unfinished, id) end
  return 1
end

if operation == 'abort' then
  local id = ARGV[4]
  local version, state, token = unpack(call('HMGET', entry, 'version', 'state', 'token'))
  if version ~= '1' or state ~= 'attempt' or token ~= ARGV[5] then return 0 end
  call('DEL', entry)
  call('ZREM', unfinished, id)
  call('ZREM', expiry, id)
  return 1
end

-- Compares by bytes, as a sorted set does. The operator `>` follows the locale of the server.
local function sorts_after(id, other)
  for at = 1, math.min(#id, #other) do
    local byte, other_byte = string.byte(id, at), string.byte(other, at)
    if byte ~= other_byte then return byte > other_byte end
  end
  return #id > #other
end

-- Returns the rank of the first member of `unfinished` that sorts after this id and score, even if
-- the id was removed. It uses a binary search, because any number of members can share a score, and
-- the Redis user may not be permitted to run ZRANK and ZCARD.
local function rank_after(id, score)
  local low, high = 0, 2 ^ 32
  while low < high do
    local middle = math.floor((low + high) / 2)
    local member, text = unpack(call('ZRANGE', unfinished, middle, middle, 'WITHSCORES'))
    local is_after = not member or tonumber(text) > score or (tonumber(text) == score and sorts_after(member, id))
    if is_after then high = middle else low = middle + 1 end
  end
  return low
end

-- Returns a page of alternating ids and scores. Arguments: the page size, and the last id and score
-- of the previous page, if any. Paging by offset would skip members if an earlier one is removed.
if operation == 'unfinished_ids' then
  local first = ARGV[5] and rank_after(ARGV[5], tonumber(ARGV[6])) or 0
  return unsafe_settings() or call('ZRANGE', unfinished, first, first + ARGV[4] - 1, 'WITHSCORES')
end

if operation == 'read' then
  local entries = {}
  for at = 3, #KEYS do
    local hash = redis.pcall('HGETALL', KEYS[at])
    -- Return 0 for a key that is not a hash, so that the other entries can still be read. Other
    -- errors end the script.
    if hash.err then hash = string.sub(hash.err, 1, 9) == 'WRONGTYPE' and 0 or call('HGETALL', KEYS[at]) end
    entries[at - 2] = hash
  end
  return entries
end

-- Returns the time up to which records may be deleted: the earlier of the caller's time and the
-- server's, so that a caller whose clock is far ahead deletes no unexpired records. If TIME is
-- forbidden, the caller's time applies.
local function expired_until()
  return math.min(now, tonumber(redis.pcall('TIME')[1]) or now)
end

if operation == 'expired_ids' then
  return call('ZRANGEBYSCORE', expiry, '-inf', expired_until(), 'LIMIT', 0, ARGV[4])
end

if operation == 'delete_expired' then
  local deadline, deleted = expired_until(), 0
  ignore_memory_limit()
  for at = 3, #KEYS do
    local id = ARGV[at + 1]
    local expires_at = call('HGET', KEYS[at], 'expires_at')
    if expires_at and tonumber(expires_at) > deadline then
      -- A request has replaced the entry since the index was read, or the index was wrong.
      call('ZADD', expiry, expires_at, id)
    else
      deleted = deleted + call('DEL', KEYS[at])
      call('ZREM', unfinished, id)
      call('ZREM', expiry, id)
    end
  end
  return deleted
end

return redis.error_reply('ERR unknown operation')
