-- The parts that the sockets of LuaSocket and OpenResty have in common. Each of these sockets wraps
-- one of mk.net, which has a single timeout, so every call first selects the timeout for its kind
-- of operation.
local net = require "moonkeeper.api.net"

local FOREVER_MS = (1 << 31) - 1 -- about 25 days, in place of an unlimited timeout
local MAX_BYTES = 16 << 20 -- limit for one receive
-- Clients compare errors with these strings. Each key is the last part of a message of mk.net.
local ERRORS = {
  ["connection refused"] = "connection refused",
  ["connection reset by peer"] = "closed",
  ["broken pipe"] = "closed",
}

---@class compat.Socket
---@field socket table The socket of mk.net.
---@field timeouts_ms table<"connect"|"send"|"receive", number?>
---@field host string?
---@field port number?
---@field tls table? The options of the handshake, after ssl.wrap of LuaSec.
---@field is_secure boolean? Whether that handshake has succeeded.

local sockets = {}

--- Converts the results of a method of mk.net: true becomes 1, and an error becomes a string.
function sockets.convert(result, err, partial)
  if result then
    return result == true and 1 or result
  end
  if err.code == "timeout" then
    return nil, "timeout", partial
  end
  if err.reason == "closed" then
    return nil, "closed", partial
  end
  local cause = err.message:lower():match ": ([^:]*)$"
  return nil, ERRORS[cause] or err.message, partial
end

--- Selects the timeout for the next call. A missing timeout is unlimited.
---@param self compat.Socket
function sockets.use_timeout(self, kind)
  self.socket:settimeout(math.min(self.timeouts_ms[kind] or FOREVER_MS, FOREVER_MS))
end

--- Calls a method of mk.net with the given kind of timeout.
---@param self compat.Socket
function sockets.call(self, kind, method, ...)
  sockets.use_timeout(self, kind)
  return sockets.convert(self.socket[method](self.socket, ...))
end

--- Returns a class with the common methods, and its constructor. The protocol is "tcp" or "udp".
--- `settimeout` is the method of that name, which differs between the libraries. `default_ms`
--- applies until it is called.
function sockets.class(protocol, settimeout, default_ms)
  local Socket = { __name = protocol, settimeout = settimeout }
  Socket.__index = Socket

  local function open()
    return protocol == "tcp" and net.tcp { max_bytes = MAX_BYTES } or net.udp()
  end

  function Socket:send(data)
    return sockets.call(self, "send", "send", data)
  end
  function Socket:receive(pattern)
    return sockets.call(self, "receive", "receive", pattern)
  end
  function Socket:close()
    return sockets.convert(self.socket:close())
  end
  -- mk.net always enables TCP_NODELAY and keepalive.
  function Socket.setoption()
    return 1
  end
  Socket.__close = Socket.close

  local connect_method = protocol == "tcp" and "connect" or "setpeername"
  -- OpenResty accepts the options of its pool after the port, or in place of it. They are ignored.
  Socket[connect_method] = function(self, host, port)
    -- Clients keep their socket and reconnect it. A new connection starts without TLS.
    self.port = tonumber(port or "")
    self.host = host
    self.tls = nil
    sockets.use_timeout(self, "connect")
    local connected, err = self.socket:connect(host, self.port)
    if connected or err.code ~= "canceled" then
      return sockets.convert(connected, err)
    end
    -- A socket of mk.net belongs to the task that created it, and fails with "canceled" once that
    -- task has finished. The new one belongs to the caller.
    self.socket = open()
    return sockets.call(self, "connect", "connect", host, self.port)
  end

  local function new_socket()
    return setmetatable({
      socket = open(),
      timeouts_ms = { connect = default_ms, send = default_ms, receive = default_ms },
    }, Socket)
  end

  return Socket, new_socket
end

--- Connects a new socket and returns it.
---@param self compat.Socket
function sockets.connect(self, host, port)
  local connected, err = self:connect(host, port)
  if not connected then
    return nil, err
  end
  return self
end

return sockets
