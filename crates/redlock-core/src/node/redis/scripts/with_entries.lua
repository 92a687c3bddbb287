-- The operations on locks of a server that has evicted keys. A lock is held if its key or its entry says so.
--
-- KEYS  the record of the server, then the key of each lock
-- ARGV  `one` for a single answer or `each` for an array, then a name in OPERATIONS, a token and a TTL for each lock
--
-- The answers are those of `SET` and of the other scripts.
local call, pcall = redis.call, redis.pcall

local time = call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

local function integer(value) return string.format('%.0f', value) end

-- Returns the token under the key, and the answer if the lock is not that of `token`. The entry counts even if the key
-- has the token, because a void vote may have set the key: `model --mutant M81`.
local function compare(key, entry, token)
  local holder = pcall('GET', key)
  if type(holder) == 'table' then return nil, holder end
  -- No token is longer.
  if holder and holder ~= token then return holder, {string.sub(holder, 1, 129), call('PTTL', key)} end
  if entry.token and entry.token ~= token then return holder, {entry.token, entry.left} end
  return holder, not (holder or entry.token) and 0
end

local OPERATIONS = {}

function OPERATIONS.acquire(key, entry, token, ttl)
  if entry.token then
    -- An evicted key comes back, because waiting requests watch the key.
    pcall('SET', key, entry.token, 'NX', 'PX', integer(math.max(entry.left, 1)))
    return false
  end
  local answer = pcall('SET', key, token, 'NX', 'PX', ttl)
  if answer and answer.ok then write_entry(entry, token, now + ttl) end
  return answer
end

function OPERATIONS.expire(key, entry, token, ttl)
  local _, refusal = compare(key, entry, token)
  if refusal then return refusal end
  -- A full server lets a script write after PEXPIRE, even of a key that does not exist.
  if call('PEXPIRE', key, ttl) == 0 then call('SET', key, token, 'PX', ttl) end
  write_entry(entry, token, now + ttl)
  return 1
end

-- Never shortens the lock, because a late extension must not cut off one that was confirmed since.
function OPERATIONS.extend(key, entry, token, ttl)
  return OPERATIONS.expire(key, entry, token, integer(math.max(tonumber(ttl), entry.left, call('PTTL', key))))
end

-- Removes the key and the entry, each only if it has the token: `model --mutant M87`.
function OPERATIONS.release(key, entry, token)
  local holder, refusal = compare(key, entry, token)
  if holder == token then call('DEL', key) end
  if entry.token == token then
    -- A full server lets a script write after DEL, even of a key that does not exist.
    if holder ~= token then pcall('DEL', KEYS[1] .. ':none') end
    call('HSET', KEYS[1], entry.field, entry.other_lines)
  end
  return refusal or 1
end

function OPERATIONS.read(key, entry, token)
  local _, refusal = compare(key, entry, token)
  return refusal or 1
end

local answers = {}
for i = 1, #KEYS - 1 do
  local key, name, token, ttl = KEYS[i + 1], unpack(ARGV, 3 * i - 1, 3 * i + 1)
  answers[i] = OPERATIONS[name](key, read_entry(key, now), token, ttl)
end
if ARGV[1] == 'one' then return answers[1] end
return answers
