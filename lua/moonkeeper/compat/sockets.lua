-- The parts that the sockets of LuaSocket and OpenResty have in common. An object is { socket, timeouts_ms },
-- where `socket` belongs to mk.net, and the keys of `timeouts_ms` are "connect", "send" and "receive".
local net = require "moonkeeper.net"

local FOREVER_MS, MAX_BYTES = (1 << 31) - 1, 16 << 20
-- Clients compare errors with these strings. The keys end the messages of mk.net.
local ERRORS = {
  ["connection refused"] = "connection refused",
  ["connection reset by peer"] = "closed",
  ["broken pipe"] = "closed",
}

local sockets = {}

--- Converts the results of a method of mk.net.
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
  return nil, ERRORS[err.message:lower():match ": ([^:]*)$"] or err.message, partial
end

--- Selects the timeout for the next call. A missing timeout is unlimited.
function sockets.use_timeout(self, kind)
  self.socket:settimeout(math.min(self.timeouts_ms[kind] or FOREVER_MS, FOREVER_MS))
end

--- Calls a method of mk.net with the given kind of timeout.
function sockets.call(self, kind, method, ...)
  sockets.use_timeout(self, kind)
  return sockets.convert(self.socket[method](self.socket, ...))
end

--- Returns a class with the common methods, and its constructor. The protocol is "tcp" or "udp".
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

  -- OpenResty accepts the options of its pool after the port, or in place of it.
  Socket[protocol == "tcp" and "connect" or "setpeername"] = function(self, host, port)
    -- Clients keep their socket and reconnect it. A new connection starts without TLS.
    self.host, self.port, self.tls = host, tonumber(port or ""), nil
    sockets.use_timeout(self, "connect")
    local connected, err = self.socket:connect(host, self.port)
    if connected or err.code ~= "canceled" then
      return sockets.convert(connected, err)
    end
    self.socket = open() -- The task that created the socket has finished, so the caller takes its place.
    return sockets.call(self, "connect", "connect", host, self.port)
  end

  return Socket,
    function()
      return setmetatable({
        socket = open(),
        timeouts_ms = { connect = default_ms, send = default_ms, receive = default_ms },
      }, Socket)
    end
end

--- Connects a new socket and returns it.
function sockets.connect(self, host, port)
  local connected, err = self:connect(host, port)
  if not connected then
    return nil, err
  end
  return self
end

return sockets
