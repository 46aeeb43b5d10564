-- c:tcp_server and c:udp_server: the far end of the simulated sockets (src/sim/sim_sockets.h).
--
-- The faults that tests aim at sockets are applied here. The simulator sends a message for each
-- operation of a script on a socket, and names in it the fault that has hit the operation, if any.
--
-- Each message gets its own task, which starts in on_event. For TCP, the task of "connect" runs the
-- test's function, which reads the data that later messages append to `chunks`. The faults are:
--
--   lose_request  The server receives nothing.
--   lose_reply    The script receives nothing.
--   late          The message arrives after delay_ms.
--   slow          The reply arrives after delay_ms.
--   refuse        The connection fails before the server receives the message.
--   reset         The connection fails after the server has received the data.
--   partial       The connection fails after half of the reply.
local check = require "moonkeeper.test.check"
local core = require "moonkeeper.core"
local expect = require "moonkeeper.test.expect"
local mocks = require "moonkeeper.test.mocks"
local names = require "moonkeeper.util.names"
local new_reader = require "moonkeeper.api.net.reader"
local task = require "moonkeeper.api.task"

local servers = {}

local LATENCY_MS = 1
local CHUNK_BYTES = 64 << 10
local DATAGRAM_BYTES_MAX = 65507

---@class servers.Message
---@field event "connect"|"tls"|"data"|"shutdown"|"close"|"reset"
---@field data string The address for "connect", the server name for "tls", or the bytes for "data".
---@field is_datagram boolean
---@field fault string? The name of a call_fault_kind (src/sim/script_actions.h).
---@field delay_ms number? The delay of that fault.

---@class servers.Network The servers of one cluster.
---@field tcp table<string, servers.Server> By address.
---@field udp table<string, servers.Server> By address.
---@field connections table<string, servers.Connection> By "NODE/NUMBER".

local function closed_error()
  return core.error("unreachable", "the socket is closed by the app", "closed")
end

-- ---- connections --------------------------------------------------------------------------------

---@class servers.Connection The server's end of a socket.
---@field node test.Node
---@field number integer Identifies the socket on its node.
---@field address string
---@field server servers.Server? Nil if the test has no server at the address.
---@field server_name string? The name that the script has requested for TLS.
---@field chunks string[] Data from the script that the reader has not fetched.
---@field read_error table? The error that follows the last chunk.
---@field changed table An event that is set when `chunks` or `read_error` changes.
---@field reader table
---@field has_returned boolean? Whether the server's function has returned.
---@field is_gone boolean? Whether the connection was reset or refused.
---@field loses_requests boolean? Whether the network drops everything to the server.
---@field loses_replies boolean? Whether the network drops everything from the server.
---@field cuts_reply boolean? Whether the connection is reset after half of the next reply.
---@field slow_until_ms number Time until which replies are held back.
---@field held servers.Message[]? A late message, and the messages that are stuck behind it.
local Connection = { __name = "connection" }
Connection.__index = Connection

-- Passes "accept", "data", "end" or "fail" to the script's socket, and retries while that is busy.
-- Returns false if the script has closed the socket. If the connection loses replies, the server
-- does not notice that unless the connection is gone.
---@param self servers.Connection
local function deliver(self, input, data)
  local c = self.node.cluster
  while not self.loses_replies do
    local _, err =
      core.request("node_socket_input", c.number, self.node.id, self.number, input, data or "")
    if not err or err.code ~= "busy" then
      return err == nil
    end
    core.sleep(LATENCY_MS)
  end
  return not self.is_gone
end

-- Waits for the latency of the server, or until the delay of a slow reply has passed.
---@param self servers.Connection
local function wait_for_network(self)
  local latency_ms = self.server.latency_ms
  if type(latency_ms) == "table" then
    latency_ms = math.random(latency_ms[1], latency_ms[2])
  end
  core.sleep(math.max(latency_ms, self.slow_until_ms - core.now_ms()))
end

-- Makes the server's reads fail once they have consumed `chunks`. The first error stays.
---@param self servers.Connection
local function end_input(self, err)
  self.read_error = self.read_error or err
  self.changed:set()
end

-- Supplies the reader. Returns a chunk, or nil, an error and whether the stream ended normally.
---@param self servers.Connection
local function fetch(self)
  self.changed:wait_until(function()
    return self.chunks[1] or self.read_error
  end)
  if self.chunks[1] then
    return table.remove(self.chunks, 1)
  end
  return nil, self.read_error, self.read_error.reason == "closed"
end

---@return servers.Connection
local function new_connection(node, number, address, server)
  return setmetatable({
    node = node,
    number = number,
    address = address,
    server = server,
    chunks = {},
    changed = task.event(),
    slow_until_ms = 0,
    -- The reader buffers the results of fetch. Its size limit is too high to be reached.
    reader = new_reader(fetch, math.maxinteger // 2),
  }, Connection)
end

function Connection:receive(pattern)
  return self.reader:read(pattern, self)
end

function Connection:receiveany(max_bytes)
  return self.reader:read_some(max_bytes, self)
end

-- Ends the connection for the server, without telling the script.
---@param self servers.Connection
local function drop(self)
  self.is_gone = true
  end_input(self, core.error("unreachable", "the connection was reset"))
end

-- Ends the connection for both sides.
---@param self servers.Connection
local function fail(self, cause)
  drop(self)
  deliver(self, "fail", ("connection to %s failed: %s"):format(self.address, cause))
end

function Connection:reset()
  fail(self, "connection reset by peer")
end

function Connection:send(data)
  if type(data) ~= "string" then
    expect.usage_error "send(data): data must be a string"
  end
  wait_for_network(self)
  local size = self.cuts_reply and #data // 2 or #data
  for from = 1, size, CHUNK_BYTES do
    local chunk = data:sub(from, math.min(size, from + CHUNK_BYTES - 1))
    if self.is_gone or not deliver(self, "data", chunk) then
      return nil, closed_error()
    end
  end
  if self.cuts_reply then
    self:reset()
  end
  return #data
end

function Connection:shutdown()
  if not self.is_gone then
    deliver(self, "end")
  end
end

---@param self servers.Connection
local function serve_stream(self)
  local server = self.server
  wait_for_network(self)
  if server:refuses(self.node) or self.is_gone then
    return fail(self, "connection refused")
  end
  deliver(self, "accept")
  server.handle(self.node, self)
  self:shutdown()
  self.has_returned = true
end

-- ---- events from the scripts --------------------------------------------------------------------

-- By servers.Message.event, function(connection, data) handles a message that has reached a TCP
-- server.
local stream_events = {}

stream_events.connect = serve_stream

---@param self servers.Connection
function stream_events.tls(self, server_name)
  self.server_name = server_name
  deliver(self, "accept")
end

---@param self servers.Connection
function stream_events.data(self, data)
  -- The server has closed its socket, and TCP answers further data with a reset.
  if self.has_returned then
    return self:reset()
  end
  if not self.read_error then
    table.insert(self.chunks, data)
  end
  self.changed:set()
end

---@param self servers.Connection
function stream_events.shutdown(self)
  end_input(self, closed_error())
end

stream_events.close = stream_events.shutdown

---@param self servers.Connection
local function on_datagram(self, message)
  if message.fault == "late" then
    core.sleep(message.delay_ms)
  end
  if message.fault == "lose_request" or self.server:refuses(self.node) then
    return
  end
  for _, reply in ipairs { self.server.handle(self.node, message.data) } do
    if type(reply) ~= "string" or #reply > DATAGRAM_BYTES_MAX then
      expect.usage_error(
        "udp_server: a reply must be a string of at most " .. DATAGRAM_BYTES_MAX .. " bytes"
      )
    end
    wait_for_network(self)
    if message.fault == "slow" then
      core.sleep(message.delay_ms)
    end
    if message.fault ~= "lose_reply" then
      deliver(self, "data", reply)
    end
  end
end

-- These faults affect the rest of the connection. TCP delivers in order, so everything that follows
-- a lost segment is stuck behind it.
---@param self servers.Connection
local function apply_lasting_fault(self, fault)
  if fault == "lose_request" then
    self.loses_requests = true
  end
  if self.loses_requests or fault == "lose_reply" then
    self.loses_replies = true
  end
  if fault == "partial" then
    self.cuts_reply = true
  end
end

-- Applies the fault of a message, and passes the message to the server unless the fault prevents
-- that. The event "reset" comes from the script's side, whereas the fault "reset" is injected.
---@param self servers.Connection
local function on_stream_event(self, message)
  apply_lasting_fault(self, message.fault)
  -- After lost data, the server must not see a normal end of the stream.
  local is_abandoned = self.loses_requests and message.event == "close"
  if message.event == "reset" or is_abandoned then
    return drop(self)
  end
  if self.loses_requests then
    return
  end
  if message.fault == "slow" then
    self.slow_until_ms = core.now_ms() + message.delay_ms
  end
  if message.fault == "refuse" then
    self.loses_requests = true
    core.sleep(message.delay_ms)
    return fail(
      self,
      message.event == "connect" and "connection refused" or "connection reset by peer"
    )
  end
  if message.fault == "reset" then
    if message.event == "data" then
      stream_events.data(self, message.data)
    end
    return self:reset()
  end
  return stream_events[message.event](self, message.data)
end

-- Handles a TCP message. The task of a late message also handles the messages that arrive in the
-- meantime, so that they cannot overtake it.
---@param self servers.Connection
local function receive_in_order(self, message)
  if self.held then
    return table.insert(self.held, message)
  end
  if message.fault ~= "late" then
    return on_stream_event(self, message)
  end
  self.held = { message }
  core.sleep(message.delay_ms)
  for _, held in ipairs(self.held) do
    on_stream_event(self, held)
  end
  self.held = nil
end

-- Handles a servers.Message from the socket with this number. "connect" creates its connection, and
-- "close" or "reset" removes it from the network.
local function on_event(network, node, message, number)
  local key = ("%d/%d"):format(node.id, number)
  local protocol = message.is_datagram and "udp" or "tcp"
  if message.event == "connect" then
    network.connections[key] =
      new_connection(node, number, message.data, network[protocol][message.data])
  end
  local connection = network.connections[key]
  if message.event == "close" or message.event == "reset" then
    network.connections[key] = nil
  end
  if not connection then
    return
  end
  if not connection.server then
    return fail(connection, ("the scenario has no such server (c:%s_server)"):format(protocol))
  end
  if not message.is_datagram then
    return receive_in_order(connection, message)
  end
  if message.event == "connect" then
    return deliver(connection, "accept")
  end
  if message.event == "data" then
    return on_datagram(connection, message)
  end
end

-- ---- servers ------------------------------------------------------------------------------------

---@class servers.Server
---@field network servers.Network
---@field protocol "tcp"|"udp"
---@field handle function The test's function, which receives each connection or datagram.
---@field latency_ms number|integer[] A duration, or the bounds of a random one.
---@field blocked_nodes integer[]
---@field is_stopped boolean?
local Server = { __name = "server" }
Server.__index = Server

function Server:refuses(node)
  return self.is_stopped or names.is_one_of(node.id, self.blocked_nodes)
end

-- Resets the connections of one node, or of all if node is nil.
function Server:reset_connections(node)
  if self.protocol == "udp" then
    return
  end
  for _, key in ipairs(names.sorted_keys(self.network.connections)) do
    local connection = self.network.connections[key]
    -- A reset yields, so a script may have closed this connection in the meantime.
    if connection and connection.server == self then
      if not node or connection.node == node then
        connection:reset()
      end
    end
  end
end

function Server:stop()
  self.is_stopped = true
  self:reset_connections()
end

function Server:start()
  self.is_stopped = false
end

-- Returns the servers.Network of a cluster. The first call makes all nodes pass their sockets to
-- on_event.
local function get_network(c)
  if c.network then
    return c.network
  end
  local network = { tcp = {}, udp = {}, connections = {} }
  local handler = mocks.register(c, function(...)
    on_event(network, ...)
  end)
  for id = 1, c.hosts do
    local _, err = core.request("node_serve_sockets", c.number, id, handler)
    if err then
      expect.usage_error(err.message)
    end
  end
  c.network = network
  return network
end

local function check_latency(method, latency_ms)
  if type(latency_ms) ~= "table" then
    return check.ms(method, "latency_ms", latency_ms)
  end
  local min_ms = math.tointeger(latency_ms[1])
  local max_ms = math.tointeger(latency_ms[2])
  local is_range = min_ms and max_ms and 0 <= min_ms and min_ms <= max_ms
  if not is_range then
    expect.usage_error(method .. ": latency_ms must be a duration or {min, max} in whole ms")
  end
  return latency_ms
end

local function define(c, protocol, address, handle, opts)
  local method = protocol .. "_server"
  if type(address) ~= "string" or not (address:find ".:%d+$" or address:find "^unix:/") then
    expect.usage_error(method .. '(address, fn, opts): address must be "host:port" or "unix:/path"')
  end
  if type(handle) ~= "function" then
    expect.usage_error(method .. "(address, fn, opts): fn must be a function")
  end
  opts = check.options(method, opts) or {}
  local server = setmetatable({
    network = get_network(c),
    protocol = protocol,
    handle = handle,
    latency_ms = check_latency(method, opts.latency_ms or LATENCY_MS),
    blocked_nodes = opts.blocked_nodes or {},
  }, Server)
  server.network[protocol][address] = server
  mocks.declare_socket(c, address, server.network.tcp[address], opts.faults)
  return server
end

function servers.tcp(c, address, handle, opts)
  return define(c, "tcp", address, handle, opts)
end

function servers.udp(c, address, handle, opts)
  return define(c, "udp", address, handle, opts)
end

return servers
