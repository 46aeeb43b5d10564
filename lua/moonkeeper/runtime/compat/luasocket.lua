-- The client side of LuaSocket and LuaSec, on top of mk.net. The functions have the arguments,
-- results and error strings of the originals, because libraries depend on them.
local core = require "moonkeeper.core"
local certificate = require "moonkeeper.runtime.compat.certificate"
local sockets = require "moonkeeper.runtime.compat.sockets"
local unsupported = require("moonkeeper.runtime.compat").unsupported

-- A library with an event loop polls its socket with a tiny timeout. Only a receive can continue
-- after a timeout, so the other calls replace a timeout of up to POLL_MS_MAX with POLL_WAIT_MS.
local POLL_MS_MAX = 10
local POLL_WAIT_MS = 10000
-- Base64 encodes each block of 3 bytes as 4 characters.
local PLAIN_BLOCK_BYTES = 3
local ENCODED_BLOCK_BYTES = 4

-- A missing or negative timeout is unlimited.
---@param self compat.Socket
local function settimeout(self, seconds)
  local ms
  if seconds and tonumber(seconds) >= 0 then
    ms = seconds * 1000
  end
  local other_ms = ms
  if ms and ms <= POLL_MS_MAX then
    other_ms = POLL_WAIT_MS
  end
  self.timeouts_ms = { connect = other_ms, send = other_ms, receive = ms }
  return 1
end

-- ---- sockets ------------------------------------------------------------------------------------

local Tcp, new_tcp = sockets.class("tcp", settimeout)
local Udp, new_udp = sockets.class("udp", settimeout)
unsupported(
  "tcp:",
  "accept bind dirty getfd getoption getpeername getsockname getstats listen",
  Tcp
)
unsupported("udp:", "getpeername getsockname receivefrom setsockname", Udp)

-- Returns true between ssl.wrap and a successful handshake, when no data may pass unencrypted.
---@param self compat.Socket
local function awaits_handshake(self)
  return self.tls and not self.is_secure
end

-- Sends data:sub(from, to), and returns the index of the last byte that was sent. `from` can be
-- negative.
function Tcp:send(data, from, to)
  local skipped = string.len(data) - #string.sub(data, from or 1)
  if awaits_handshake(self) then
    return nil, "closed", skipped
  end
  local size, err = sockets.call(self, "send", "send", string.sub(data, from or 1, to))
  if not size then
    return nil, err, skipped
  end
  return skipped + size
end

-- The result begins with `prefix`. If the pattern is a number of bytes, that number includes the
-- prefix.
function Tcp:receive(pattern, prefix)
  prefix = prefix or ""
  pattern = pattern or "*l"
  if awaits_handshake(self) then
    return nil, "closed", prefix
  end
  local size = tonumber(pattern)
  local wanted
  if size then
    wanted = math.max(0, size - #prefix)
  else
    wanted = pattern:sub(1, 2) -- For example, "*line" means "*l".
  end
  local data, err, partial = sockets.call(self, "receive", "receive", wanted)
  if not data then
    return nil, err, prefix .. partial
  end
  -- LuaSocket reports "*a" at the end of the stream as an error, whereas mk.net returns an empty
  -- string.
  if data == "" and not size and pattern:find "^%*?a" then
    return nil, "closed", prefix
  end
  return prefix .. data
end

-- Clients shut down both directions and leave the rest to a finalizer, so that case closes the
-- socket.
function Tcp:shutdown(direction)
  if direction == nil or direction == "both" then
    return self:close()
  end
  return sockets.call(self, "send", "shutdown", direction)
end

-- A UDP socket of mk.net has one peer, so it is connected again whenever the destination changes.
function Udp:sendto(data, host, port)
  if host ~= self.host or tonumber(port) ~= self.port or not self.socket:is_connected() then
    local connected, err = self:setpeername(host, port)
    if not connected then
      return nil, err
    end
  end
  return self:send(data)
end

local function new_unix()
  local unix = new_tcp()
  function unix:connect(path)
    return Tcp.connect(self, "unix:" .. path)
  end
  return unix
end

local socket = unsupported("socket.", "bind select", {
  _VERSION = "LuaSocket 3.1.0",
  tcp = new_tcp,
  tcp4 = new_tcp,
  tcp6 = new_tcp,
  udp = new_udp,
  dns = unsupported("socket.dns.", "getaddrinfo gethostname getnameinfo tohostname toip"),
})

function socket.connect(host, port)
  return sockets.connect(new_tcp(), host, port)
end

function socket.gettime()
  return core.wall_ms() / 1000
end

function socket.sleep(seconds)
  core.sleep(math.max(0, seconds * 1000))
end

function socket.skip(count, ...)
  return select(count + 1, ...)
end

-- LuaSocket's exceptions: a `try` function raises the error of a call that has returned nil and an
-- error, and socket.protect turns it into those results again. This metatable distinguishes it from
-- other errors.
local Failure = {}

function socket.newtry(finalize)
  return function(...)
    local ok, err = ...
    if ok then
      return ...
    end
    if finalize then
      finalize()
    end
    error(setmetatable({ err }, Failure))
  end
end

socket.try = socket.newtry()

local function catch_failure(ok, ...)
  if ok then
    return ...
  end
  if getmetatable(...) ~= Failure then
    error(..., 0)
  end
  return nil, (...)[1]
end

function socket.protect(fn)
  return function(...)
    return catch_failure(pcall(fn, ...))
  end
end

-- ---- TLS ----------------------------------------------------------------------------------------

local ssl = unsupported("ssl.", "loadcertificate")

-- mk.net chooses the protocol versions, the ciphers and the OpenSSL options.
function ssl.newcontext(params)
  if params.mode == "server" then
    return nil, 'ssl: mode "server" is not supported'
  end
  if params.capath then
    return nil, "ssl: capath is not supported; use cafile"
  end
  return params
end

-- Returns the same socket, which refuses to send and receive until `dohandshake` has succeeded.
function ssl.wrap(tcp, params)
  local _, err = ssl.newcontext(params)
  if err then
    return nil, err
  end
  local modes = params.verify or "none"
  if type(modes) == "table" then
    modes = table.concat(modes)
  end
  local verify = modes ~= "none"
  tcp.is_secure = false
  tcp.tls = {
    verify = verify,
    ca_file = verify and params.cafile or nil,
    cert_file = params.certificate,
    key_file = params.key,
  }
  return tcp
end

function Tcp:sni(name)
  self.tls.server_name = name
end

function Tcp:getpeercertificate()
  return certificate.of_peer(self.socket)
end

function Tcp:dohandshake()
  local started, err = sockets.call(self, "connect", "starttls", self.tls)
  self.is_secure = started ~= nil
  return self.is_secure, err
end

-- ---- encodings ----------------------------------------------------------------------------------

local url = unsupported(
  "socket.url.",
  "absolute build build_path parse_path",
  { escape = require("moonkeeper.api.url").encode }
)

function url.unescape(text)
  return (text:gsub("%%(%x%x)", core.hex.decode))
end

function url.parse(text, defaults)
  if not text or text == "" then
    return nil, "invalid url"
  end
  local parts = {}
  for name, value in pairs(defaults or {}) do
    parts[name] = value
  end
  -- Moves the part that matches the pattern, if any, from `text` to `parts`.
  local function take(name, pattern)
    parts[name] = text:match(pattern) or parts[name]
    text = text:gsub(pattern, "", 1)
  end
  take("fragment", "#(.*)")
  take("scheme", "^(%w[%w+.-]*):")
  take("query", "%?(.*)")
  take("authority", "^//([^/]*)")
  take("params", ";(.*)")
  take("path", ".+")
  text = parts.authority or ""
  take("userinfo", "^([^@]*)@")
  take("port", ":([^:%]]*)$")
  take("host", "^%[?([^%]]+)")
  text = parts.userinfo
  if text then
    take("password", ":([^:]*)$")
    parts.user = text
  end
  return parts
end

-- Returns a filter as in LuaSocket's mime module. filter(data) converts all of `data`. filter(data,
-- more) joins both strings, converts only whole blocks, and also returns the remainder for the next
-- call. The characters that match the pattern `ignored` are dropped first.
local function new_filter(convert, block_size, ignored)
  return function(data, more)
    if not data then
      return nil
    end
    if data == "" and not more then
      return nil
    end
    data = data .. (more or "")
    if ignored then
      data = data:gsub(ignored, "")
    end
    local size = #data
    if more then
      size = size - size % block_size
    end
    return convert(data:sub(1, size)), more and data:sub(size + 1)
  end
end

local mime = unsupported("mime.", "decode dot encode eol normalize qp qpwrp stuff unqp wrap wrp", {
  b64 = new_filter(core.base64.encode, PLAIN_BLOCK_BYTES),
  unb64 = new_filter(core.base64.decode, ENCODED_BLOCK_BYTES, "[^%w+/=]"),
})

return {
  socket = socket,
  ["socket.core"] = socket,
  ["socket.url"] = url,
  mime = mime,
  ["mime.core"] = mime,
  ssl = ssl,
  ["socket.unix"] = setmetatable({ stream = new_unix }, { __call = new_unix }),
}
