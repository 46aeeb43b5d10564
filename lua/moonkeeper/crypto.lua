-- mk.crypto. A digest is computed in short steps, between which the task can be preempted.
local core = require "moonkeeper.core"

local crypto = { random_bytes = core.crypto.random_bytes, equal = core.crypto.equal }

local ALGORITHMS =
  { md5 = true, sha1 = true, sha224 = true, sha256 = true, sha384 = true, sha512 = true }

-- The messages never quote an argument, because swapped arguments would reveal a key.
local function check_arguments(algorithm, data)
  if not ALGORITHMS[algorithm] then
    error('algorithm must be "md5", "sha1", "sha224", "sha256", "sha384" or "sha512"', 3)
  end
  if type(data) ~= "string" then
    error("data must be a string, got " .. type(data), 3)
  end
end

local function compute(algorithm, data, key, rounds)
  local step = core.crypto.digester(algorithm, data, key, rounds)
  local digest
  repeat
    digest = step()
  until digest
  return digest
end

function crypto.hash(algorithm, data)
  check_arguments(algorithm, data)
  return compute(algorithm, data)
end

function crypto.hmac(algorithm, key, data)
  check_arguments(algorithm, data)
  if type(key) ~= "string" then
    error("key must be a string, got " .. type(key), 2)
  end
  return compute(algorithm, data, key)
end

function crypto.pbkdf2(algorithm, password, salt, iterations, size)
  check_arguments(algorithm, "")
  if type(password) ~= "string" or type(salt) ~= "string" then
    error("password and salt must be strings", 2)
  end
  if
    math.type(iterations) ~= "integer"
    or math.type(size) ~= "integer"
    or iterations < 1
    or size < 1
  then
    error("iterations and size must be positive integers", 2)
  end
  local blocks = {}
  repeat
    blocks[#blocks + 1] =
      compute(algorithm, salt .. (">I4"):pack(#blocks + 1), password, iterations)
  until #blocks * #blocks[1] >= size
  return table.concat(blocks):sub(1, size)
end

return crypto
