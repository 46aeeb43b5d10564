-- Certificates with the methods of LuaSec, luaossl and lua-resty-openssl that channel binding needs.
local core = require "moonkeeper.core"
local crypto = require "moonkeeper.crypto"

local certificate, Certificate = {}, {}
Certificate.__index = Certificate

function Certificate:pem()
  local lines = core.base64.encode(self.der):gsub(("."):rep(64), "%0\n"):gsub("\n$", "")
  return "-----BEGIN CERTIFICATE-----\n" .. lines .. "\n-----END CERTIFICATE-----\n"
end

function Certificate:getsignaturename()
  return self.algorithm
end

Certificate.to_PEM, Certificate.get_signature_name = Certificate.pem, Certificate.getsignaturename

-- Like OpenSSL, accepts the name of a signature algorithm, such as "RSA-SHA256". The format "s" is binary.
function Certificate:digest(algorithm, format)
  algorithm = (algorithm or "sha1"):lower()
  local digest = crypto.hash(algorithm:match "sha%d+" or algorithm, self.der)
  return format == "s" and digest or core.hex.encode(digest)
end

--- Accepts PEM or DER.
function certificate.new(text)
  local encoded = text:match "BEGIN CERTIFICATE%-+([^-]*)"
  return setmetatable(
    { der = encoded and assert(core.base64.decode(encoded)) or text },
    Certificate
  )
end

--- Returns the certificate of the server of an mk.net socket, or nil.
function certificate.of_peer(socket)
  local found = socket:peer_certificate()
  return found and setmetatable(found, Certificate)
end

return certificate
