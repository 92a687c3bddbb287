-- The operations on locks of a server that has evicted keys. A lock is held if its key or its copy (`entry`) exists.
--
-- KEYS  the server record, then the key of each lock
-- ARGV  `one` to return a single answer or `each` for an array, then for each lock a name in OPERATIONS, a token and a TTL.
--       One more argument makes a single MGET read all keys in advance. No operation of such a call may set a key.
--
-- The answers have the same form as those of `SET` and of the scripts for servers without copies. A Redis
-- command costs more than the Lua around it, so all locks of a call share one HMGET, one DEL and one HSET.
local KEYS, ARGV, call, pcall = KEYS, ARGV, redis.call, redis.pcall
local count = #KEYS - 1

local time = call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

local fields = {}
for i = 1, count do fields[i] = field_of(KEYS[i + 1]) end
local stored = call('HMGET', KEYS[1], unpack(fields))
local holders = ARGV[3 * count + 2] and pcall('MGET', unpack(KEYS, 2)) or {}

-- The keys for the DEL, the arguments for the HSET, and the new value of each changed field, which two locks may share.
local released, writes, changed = {}, {}, {}

local function delete_released()
  call('DEL', unpack(released))
  released = {}
end

local function integer(value) return string.format('%.0f', value) end

-- Returns the key's value and, unless `token` holds the lock, the answer to give. Another holder's copy wins even if
-- the key has `token`, because a vote that did not count may have set the key after an eviction (`model --mutant M81`).
local function compare(i, token, entry, left)
  local key = KEYS[i + 1]
  -- MGET returns nil both for a missing key and for a key of another type, so ask again with GET.
  local holder = holders[i] or pcall('GET', key)
  if holder and holder ~= token then
    if type(holder) == 'table' then return nil, holder end
    -- Truncate the value: a token has at most 128 bytes, and another program's value may be large.
    return holder, {sub(holder, 1, 129), call('PTTL', key)}
  end
  if entry and entry ~= token then return holder, {entry, left} end
  return holder, not (holder or entry) and 0
end

-- Each operation gets the index of its lock, the caller's token and TTL, and the token and the remaining ms of the
-- copy. It returns its answer. To change the copy, it also returns the new expiry time, or false to remove the copy.
local OPERATIONS = {}

function OPERATIONS.acquire(i, token, ttl, entry, left)
  -- In a hand-off, the key that this call has released must be deleted before it can be set again.
  if released[1] then delete_released() end
  if entry then
    -- The lock is held. Set the holder's key again if it was evicted, because waiting requests watch that key.
    pcall('SET', KEYS[i + 1], entry, 'NX', 'PX', integer(math.max(left, 1)))
    return false
  end
  local answer = pcall('SET', KEYS[i + 1], token, 'NX', 'PX', ttl)
  if answer and answer.ok then return 1, now + ttl end
  return answer
end

function OPERATIONS.expire(i, token, ttl, entry, left)
  local _, refusal = compare(i, token, entry, left)
  if refusal then return refusal end
  -- PEXPIRE comes first: a full server lets a script write after it, even if the key does not exist.
  if call('PEXPIRE', KEYS[i + 1], ttl) == 0 then call('SET', KEYS[i + 1], token, 'PX', ttl) end
  return 1, now + ttl
end

-- Never shortens the lock, because a delayed extension must not undo a later one that was already confirmed.
function OPERATIONS.extend(i, token, ttl, entry, left)
  return OPERATIONS.expire(i, token, integer(math.max(tonumber(ttl), left, call('PTTL', KEYS[i + 1]))), entry, left)
end

-- Removes the key and the copy, each only if it has the token: the copy may be another holder's (`model --mutant M87`).
function OPERATIONS.release(i, token, _, entry, left)
  local holder, refusal = compare(i, token, entry, left)
  if holder == token then released[#released + 1] = KEYS[i + 1] end
  if entry ~= token then return refusal or 1 end
  -- Allow the final HSET on a full server, which lets a script write after a DEL, even of a key that does not exist.
  if holder ~= token then pcall('DEL', KEYS[1] .. ':none') end
  return refusal or 1, false
end

function OPERATIONS.read(i, token, _, entry, left)
  local _, refusal = compare(i, token, entry, left)
  return refusal or 1
end

local answers, written = {}, 0
for i = 1, count do
  local field, name, token = fields[i], name_of(KEYS[i + 1]), ARGV[3 * i]
  local entry, left, lines = find_entry(changed[field] or stored[i] or '', name, now)
  local answer, ends = OPERATIONS[ARGV[3 * i - 1]](i, token, ARGV[3 * i + 1], entry, left)
  if ends then lines = with_line(lines, ends, token, name) end
  if ends ~= nil then
    changed[field], writes[written + 1], writes[written + 2] = lines, field, lines
    written = written + 2
  end
  answers[i] = answer
end
if released[1] then delete_released() end
if written > 0 then call('HSET', KEYS[1], unpack(writes)) end
if ARGV[1] == 'one' then return answers[1] end
return answers
