-- The parts of DNS that announce.lua needs: queries and updates (RFC 2136) over TCP, signed with
-- TSIG and HMAC-SHA256 (RFC 8945). A record is { name, type, class, ttl, data }.
local mk = require "moonkeeper"

local dns = {
  -- record types
  A = 1,
  CNAME = 5,
  SOA = 6,
  TXT = 16,
  -- classes
  IN = 1,
  NONE = 254,
  ANY = 255,
  -- operations, as flags of the header
  QUERY = 0,
  UPDATE = 5 << 11,
}

local TSIG = 250 -- the record type of a signature
local FUDGE_S = 300 -- the difference between the clocks that a signature allows
local TIMEOUT_MS = 2000
local HEADER_BYTES = 12
local TYPE_AND_CLASS_BYTES = 4
local POINTER_MARK = 0xC0
local CODE_MASK = 0x0F
local CODES = {
  [0] = "NOERROR",
  "FORMERR",
  "SERVFAIL",
  "NXDOMAIN",
  "NOTIMP",
  "REFUSED",
  "YXDOMAIN",
  "YXRRSET",
  "NXRRSET",
  "NOTAUTH",
  "NOTZONE",
}

local function encode_name(name)
  return name:lower():gsub("([^.]+)%.?", function(label)
    return string.pack("s1", label)
  end) .. "\0"
end

local ALGORITHM = encode_name "hmac-sha256"

local function encode_record(name, type, class, ttl, data)
  return encode_name(name) .. string.pack(">I2I2I4s2", type, class, ttl or 0, data or "")
end

-- Returns a message with one question, which is { name, type }, and two sections of records.
-- In an update, these are the prerequisites and the changes. In a response, the first has the
-- answers.
function dns.encode(id, flags, question, first, second)
  local parts = {
    string.pack(">I2I2I2I2I2I2", id, flags, 1, #first, #second, 0),
    encode_name(question[1]),
    string.pack(">I2I2", question[2], dns.IN),
  }
  for _, section in ipairs { first, second } do
    for _, record in ipairs(section) do
      table.insert(parts, encode_record(table.unpack(record)))
    end
  end
  return table.concat(parts)
end

local function skip_name(message, at)
  while true do
    local length = message:byte(at)
    if length == 0 then
      return at + 1
    end
    if length >= POINTER_MARK then
      return at + 2 -- a compression pointer
    end
    at = at + 1 + length
  end
end

-- Returns { id, flags, first, second, additional }, with sections of { at, type, class, data }.
-- Raises an error if the message is truncated.
function dns.decode(message)
  local id, flags, questions, first, second, additional, at =
    string.unpack(">I2I2I2I2I2I2", message)
  for _ = 1, questions do
    at = skip_name(message, at) + TYPE_AND_CLASS_BYTES
  end
  local function read_section(count)
    local records = {}
    for i = 1, count do
      local type, class, _, data, after =
        string.unpack(">I2I2I4s2", message, skip_name(message, at))
      records[i] = { at = at, type = type, class = class, data = data }
      at = after
    end
    return records
  end
  return {
    id = id,
    flags = flags,
    first = read_section(first),
    second = read_section(second),
    additional = read_section(additional),
  }
end

-- The signature of a response also covers the signature of the request.
local function compute_mac(key, message, time_s, fudge_s, request_mac)
  return mk.crypto.hmac(
    "sha256",
    key.secret,
    table.concat {
      request_mac and string.pack(">s2", request_mac) or "",
      message,
      encode_name(key.name),
      string.pack(">I2I4", dns.ANY, 0),
      ALGORITHM,
      string.pack(">I6I2I2I2", time_s, fudge_s, 0, 0),
    }
  )
end

-- The number of additional records is in the last two bytes of the header.
local function set_additional_count(message, count)
  return message:sub(1, HEADER_BYTES - 2)
    .. string.pack(">I2", count)
    .. message:sub(HEADER_BYTES + 1)
end

-- Returns the message with a signature, and the signature. `key` is { name, secret }.
function dns.sign(key, message, request_mac)
  local time_s = mk.time.wall_ms() // 1000
  local mac = compute_mac(key, message, time_s, FUDGE_S, request_mac)
  local data = ALGORITHM
    .. string.pack(">I6I2s2c2I2I2", time_s, FUDGE_S, mac, message:sub(1, 2), 0, 0)
  return set_additional_count(message, 1) .. encode_record(key.name, TSIG, dns.ANY, 0, data), mac
end

-- Returns the decoded message and its signature, or nil if that is missing or wrong.
function dns.verify(key, message, request_mac)
  local decoded = dns.decode(message)
  local last = decoded.additional[#decoded.additional]
  if not last or last.type ~= TSIG then
    return nil
  end
  local time_s, fudge_s, mac = string.unpack(">I6I2s2", last.data, skip_name(last.data, 1))
  local signed = set_additional_count(message:sub(1, last.at - 1), #decoded.additional - 1)
  if mk.crypto.equal(mac, compute_mac(key, signed, time_s, fudge_s, request_mac)) then
    return decoded, mac
  end
end

-- Sends a request, with the arguments of dns.encode. Returns the name of the response code and the
-- answers. Raises an error if there is no authentic response.
function dns.ask(server, key, ...)
  local id = string.unpack("I2", mk.crypto.random_bytes(2))
  local request, mac = dns.sign(key, dns.encode(id, ...))
  local socket <close> = assert(mk.net.connect(server, { timeout_ms = TIMEOUT_MS }))
  assert(socket:send(string.pack(">s2", request)))
  local size = string.unpack(">I2", (assert(socket:receive(2))))
  local response = dns.verify(key, assert(socket:receive(size)), mac)
  if not response then
    error("the response is not signed; check the zone, the key and the clocks", 0)
  end
  return CODES[response.flags & CODE_MASK] or "an unknown code", response.first
end

return dns
