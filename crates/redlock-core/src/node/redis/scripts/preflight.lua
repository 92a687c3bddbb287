-- Runs the commands of the other scripts on a key that does not exist. A missing right shows here, when a
-- client connects, and not when it has to release a lock. Other errors are ignored: a full server, for
-- example, can still release keys.
--
-- Inside a script no error has the code NOPERM on every version, and a command may be renamed. These are
-- the texts of Redis 6.2 and 7.0, of later versions and Valkey, two for an unknown command, and two for an
-- unknown option.
local REFUSALS = {
  'NOPERM',
  'user executing the script',
  'ACL failure in script',
  'nknown Redis command',
  'nknown command',
  'syntax error',
  'not a valid float',
}

local function is_refusal(text)
  for _, refusal in ipairs(REFUSALS) do
    if string.find(text, refusal, 1, true) then
      return true
    end
  end
  return false
end

for _, command in ipairs(ARGV) do
  local words = {}
  for word in string.gmatch(command, '%S+') do
    words[#words + 1] = word == '@' and KEYS[1] or word
  end
  local answer = redis.pcall(unpack(words))
  if type(answer) == 'table' and answer.err and is_refusal(answer.err) then
    return {err = answer.err .. ' (' .. string.lower(words[1]) .. ')'}
  end
end
return 1
