-- Certificates with the methods of LuaSec, luaossl and lua-resty-openssl that channel binding
-- needs.
local core = require "moonkeeper.core"
local crypto = require "moonkeeper.api.crypto"

local PEM_LINE_BYTES = 64

local certificate = {}

---@class compat.Certificate
---@field der string
---@field algorithm string? Name of the signature algorithm. It is known only for the certificate of a peer.
local Certificate = {}
Certificate.__index = Certificate

function Certificate:pem()
  local full_line = ("."):rep(PEM_LINE_BYTES)
  local lines = core.base64.encode(self.der):gsub(full_line, "%0\n"):gsub("\n$", "")
  return "-----BEGIN CERTIFICATE-----\n" .. lines .. "\n-----END CERTIFICATE-----\n"
end

function Certificate:getsignaturename()
  return self.algorithm
end

Certificate.to_PEM = Certificate.pem
Certificate.get_signature_name = Certificate.getsignaturename

-- Like OpenSSL, accepts the name of a signature algorithm, such as "RSA-SHA256". The format "s" is
-- binary.
function Certificate:digest(algorithm, format)
  algorithm = (algorithm or "sha1"):lower()
  local digest = crypto.hash(algorithm:match "sha%d+" or algorithm, self.der)
  return format == "s" and digest or core.hex.encode(digest)
end

--- Accepts PEM or DER.
function certificate.new(text)
  local encoded = text:match "BEGIN CERTIFICATE%-+([^-]*)"
  local der = text
  if encoded then
    der = assert(core.base64.decode(encoded))
  end
  return setmetatable({ der = der }, Certificate)
end

--- Returns the certificate of the server of an mk.net socket, or nil.
function certificate.of_peer(socket)
  local found = socket:peer_certificate()
  return found and setmetatable(found, Certificate)
end

return certificate
