-- The digests and random bytes of luaossl, lua-resty-string and md5.
local core = require "moonkeeper.core"
local certificate = require "moonkeeper.runtime.compat.certificate"
local crypto = require "moonkeeper.api.crypto"

-- A digest collects its input, and hashes all of it in `final`. With a key, it computes an HMAC.
local Digest = {}
Digest.__index = Digest

local function new_digest(algorithm, key)
  return setmetatable({ algorithm = (algorithm or "sha1"):lower(), key = key, parts = {} }, Digest)
end

function Digest:update(...)
  table.insert(self.parts, table.concat { ... })
  return self
end

function Digest:final(...)
  local data = table.concat(self:update(...).parts)
  if self.key then
    return crypto.hmac(self.algorithm, self.key, data)
  end
  return crypto.hash(self.algorithm, data)
end

function Digest:reset()
  self.parts = {}
  return true
end

local function new_hmac(key, algorithm)
  return new_digest(algorithm, assert(key, "the key is missing"))
end

local function derive(opts)
  if opts.type ~= "PBKDF2" then
    core.usage_error 'openssl.kdf.derive supports only the type "PBKDF2"'
  end
  return crypto.pbkdf2((opts.md or "sha1"):lower(), opts.pass, opts.salt, opts.iter, opts.outlen)
end

-- The only use of a connection in lua-resty-openssl that is supported: its certificate, for channel
-- binding.
local function from_socket(tcp)
  return {
    get_peer_certificate = function()
      return certificate.of_peer(tcp.socket)
    end,
  }
end

local function md5(data)
  return new_digest("md5"):final(data)
end

local modules = {
  md5 = {
    sum = md5,
    sumhexa = function(data)
      return core.hex.encode(md5(data))
    end,
  },
  ["openssl.digest"] = {
    new = function(algorithm)
      return new_digest(algorithm)
    end,
  },
  ["openssl.hmac"] = { new = new_hmac },
  ["openssl.kdf"] = { derive = derive },
  ["openssl.rand"] = { bytes = crypto.random_bytes },
  ["openssl.x509"] = { new = certificate.new },
  ["resty.openssl.ssl"] = { from_socket = from_socket },
  ["resty.random"] = { bytes = crypto.random_bytes },
  ["resty.string"] = { to_hex = core.hex.encode },
}
for _, algorithm in ipairs { "md5", "sha1", "sha224", "sha256", "sha384", "sha512" } do
  modules["resty." .. algorithm] = {
    new = function()
      return new_digest(algorithm)
    end,
  }
end
return modules
