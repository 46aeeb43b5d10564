-- A minimal Redis client (RESP2) that reconnects when necessary. Use one client per task.
local mk = require "moonkeeper"

local Client = {}
Client.__index = Client

-- Returns a string, an integer or false for a null reply. On failure, returns nil, an error and
-- whether Redis has refused the command. Arrays are not supported, because our commands return only
-- the null array.
local function read_reply(socket)
  local line, err = socket:receive()
  if not line then
    return nil, err
  end
  local kind = line:sub(1, 1)
  local rest = line:sub(2)
  if kind == "+" then
    return rest
  end
  if kind == ":" then
    return tonumber(rest)
  end
  if rest == "-1" then
    return false
  end
  if kind ~= "$" then
    return nil, "Redis replied " .. line, kind == "-"
  end
  local data
  data, err = socket:receive(tonumber(rest) + #"\r\n")
  if not data then
    return nil, err
  end
  return data:sub(1, tonumber(rest))
end

local function exchange(socket, ...)
  local request = { "*", select("#", ...), "\r\n" }
  for _, word in ipairs { ... } do
    table.insert(request, { "$", #tostring(word), "\r\n", word, "\r\n" })
  end
  local sent, err = socket:send(request)
  if not sent then
    return nil, err
  end
  return read_reply(socket)
end

local function connect(self)
  local ok, err = self.socket:connect("127.0.0.1", self.port)
  if ok and self.password then
    return exchange(self.socket, "AUTH", self.password)
  end
  return ok, err
end

-- Returns the reply to a command, or nil, an error and whether Redis has refused the command.
function Client:call(...)
  -- After a failed or canceled call, the connection may still deliver the old reply.
  local was_usable = self.is_usable
  self.is_usable = false
  if not was_usable then
    local ok, err = connect(self)
    if not ok then
      return nil, tostring(err)
    end
  end
  local reply, err, is_refused = exchange(self.socket, ...)
  self.is_usable = reply ~= nil or is_refused
  return reply, err and tostring(err), is_refused
end

-- Returns the fields of INFO REPLICATION, or nil and an error.
function Client:replication()
  local text, err = self:call("INFO", "replication")
  if not text then
    return nil, err
  end
  local fields = {}
  for name, value in text:gmatch "([%w_]+):([^\r]*)" do
    fields[name] = value
  end
  return fields
end

-- The connection lasts as long as the task that calls this function.
return function(port, password, timeout_ms)
  return setmetatable(
    { port = port, password = password, socket = mk.net.tcp { timeout_ms = timeout_ms } },
    Client
  )
end
