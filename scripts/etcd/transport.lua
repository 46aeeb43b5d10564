-- Request handling shared by gRPC and the JSON gateway.
--
-- A unary call has one request and one response, and a stream has any number of both. A response
-- that waits for a slow client stays outside the Lua heap, which all users share.
--
-- The protocol supplies three functions. decode(type_name, body) returns a request. frame(size)
-- returns the texts that precede and follow an encoded message. send(chunk) writes to the client.
--
-- A `method` has either a handler `unary` or a handler `stream`. A unary call takes one of two
-- paths:
--
--   immediate   The handler returns the response, which begin_call() encodes.
--   waiting     The handler returns a function that waits, for example for a lock, and returns the
--               response. That function runs as a stream with one response, so that the limits of
--               streams apply to it.
--
-- A handler fails by raising a gRPC error; see etcd.messages.
local capacity = require "etcd.capacity"
local codes = require "etcd.codes"
local core = require "moonkeeper.core"
local leader_monitor = require "etcd.leader_monitor"
local messages = require "etcd.messages"
local mk = require "moonkeeper"
local protobuf = require "moonkeeper.protobuf"

---@class etcd.Call The request of an HTTP route, always named `req`, with these additional fields.
---@field format "protobuf"|"json" Set by the protocol.
---@field requires_leader boolean Whether the client wants an error if the node has no leader.
---@field has_token boolean? Whether a gRPC client has sent a token, which may be invalid.
---@field task mk.Task The task of the handler.
---@field lists userdata[] The buffers of a unary response; see messages.records.
---@field committed_at integer? Revision of a write that the handler has committed.
---@field response_bytes integer? Size of a response that is sent in chunks.

local transport = {}

local STALL_MS = mk.config.get "stall_timeout_ms" -- declared in etcd.lua
local STREAM_REQUEST_BYTES_MAX = 4096
local NO_REQUESTS <const> = nil -- in place of Stream.receive

--- Begins a call in its handler's task. Raises an error if it must be rejected before its request
--- is parsed.
function transport.admit(method, req)
  req.task = core.current()
  req.query = nil -- No method has parameters, and a stream would retain them.
  if not req.authenticated and not method.is_public then
    messages.raise { code = "denied" }
  end
  if not req.requires_leader or mk.raft.status().leader_id then
    return
  end
  -- The Go client abandons a watch permanently after "no leader", which must not happen at a
  -- restart. A stream therefore gets another message until the node has lost a leader that it had.
  if method.unary or leader_monitor.has_lost_leader() then
    messages.raise { code = "not_leader" }
  end
  messages.fail(codes.UNAVAILABLE, "cannot open the stream yet: the cluster is electing a leader")
end

-- Waits until the client can take more data, by sending an empty chunk. A task that blocked with a
-- real chunk would keep it in the Lua heap, which all users share and no user's budget covers.
local function await_window(send)
  return send ""
end

local function send_next_chunk(send, spool, prefix, suffix)
  local chunk = prefix .. spool:read()
  if #spool == 0 then
    return send(chunk .. suffix)
  end
  return send(chunk)
end

-- Ends a call at a point where no status can be sent. Does not return. Unlike an error, a
-- cancellation is not reported as a failure of the app.
local function abort(req, reason)
  req.task:cancel(reason)
  mk.task.event():wait() -- Nothing sets this event, so only the cancellation ends the wait.
end

--- Encodes a response. Returns a string if it is small, and otherwise a function(send) that sends
--- it in chunks. In that case, req.response_bytes is set to its size.
function transport.encode(req, type_name, response, frame)
  -- The result is a string or a spool. #spool is the number of unread bytes, and read() removes one
  -- chunk.
  local encoded = messages.check_buffered(protobuf.encode(req.format, type_name, response))
  local prefix, suffix = frame(#encoded)
  if type(encoded) == "string" then
    return prefix .. encoded .. suffix
  end
  if #encoded <= protobuf.chunk_bytes then
    return prefix .. encoded:read() .. suffix
  end
  req.response_bytes = #prefix + #encoded + #suffix
  return function(send)
    local _ <close> = encoded
    while #encoded > 0 do
      local _, err = mk.task.with_timeout(STALL_MS, await_window, send)
      if err then
        abort(req, "cannot send a large response: " .. err.message)
      end
      send_next_chunk(send, encoded, prefix, suffix)
      prefix = ""
    end
  end
end

-- ---- unary calls --------------------------------------------------------------------------------

-- Frees the buffers in req.lists.
local Lists = {
  __close = function(lists)
    for i = 1, #lists do
      lists[i]:clear()
    end
  end,
}

-- Returns the encoded response. A handler that has to wait returns a function instead of a
-- response; the result is then a streaming etcd.Method that calls this function.
local function run_unary(method, req, request, frame)
  local response = method.unary(request, req)
  if type(response) == "function" then
    return {
      output = method.output,
      stream = function(stream)
        stream:send(response())
      end,
    }
  end
  for _, list in ipairs(req.lists) do
    list:reserve(0) -- releases the space that was reserved but not used
  end
  return transport.encode(req, method.output, response, frame)
end

-- Returns the encoded response or, if the handler has to wait, nil and a streaming method that
-- completes the call.
local function begin_call(method, req, decode, frame)
  local _ <close> = capacity.claim_heap()
  local lists <close> = setmetatable({}, Lists) -- filled by messages.records
  req.lists = lists
  local request
  if method.input == "EmptyRequest" then
    request = {}
  else
    request = decode(method.input, req.body)
  end
  req.body = nil -- The handler may wait for a long time.
  local result, err = messages.try(run_unary, method, req, request, frame)
  req.headers = nil -- The client may take a long time to read the response.
  -- The original error could make the client believe that the request has had no effect.
  if err and req.committed_at then
    local message = "cannot complete the request, although it changed keys at revision %d: %s"
    messages.fail(codes.UNAVAILABLE, message:format(req.committed_at, err.message))
  end
  if err then
    error(err, 0)
  end
  -- An encoded response is a string or a function.
  local is_waiting_method = type(result) == "table"
  if is_waiting_method then
    return nil, result
  end
  return result
end

-- ---- streams ------------------------------------------------------------------------------------

--- A streaming call. It ends when all of its tasks have returned or one has raised a gRPC error.
---@class etcd.Stream
---@field req etcd.Call
---@field id integer Identifies the stream to the HTTP server.
---@field output string Type of the responses.
---@field send_chunk function The protocol's `send`.
---@field frame function The protocol's `frame`.
---@field mutex table Its `slot` is a channel of size 1, which is full while a task holds the lock.
---@field is_locked boolean Whether a task holds the lock.
---@field has_lost_leader boolean? Whether etcd.leader_monitor has ended the stream.
---@field claim table The stream's capacity; see capacity.claim.
---@field receive fun(): table? Waits for the next request. Returns nil after the last one.
local Stream = {}
Stream.__index = Stream

local Mutex = {
  __close = function(mutex)
    mutex.stream.is_locked = false
    mutex.slot:recv(0)
  end,
}

--- Waits for exclusive use of the stream. The result must be assigned to a <close> variable.
function Stream:lock()
  self.mutex.slot:send(true)
  self.is_locked = true
  return self.mutex
end

--- Waits until the client can take more data.
function Stream:await_window()
  await_window(self.send_chunk)
end

--- Sends a small response, given as two encoded parts, if that requires no wait. Returns whether it
--- did. The lock must be either free or held by the caller.
function Stream:offer(first, second)
  local prefix, suffix = self.frame(#first + #second)
  return core.http_offer(self.id, prefix, first, second, suffix)
end

local function send_encoded(stream, encoded)
  if type(encoded) == "string" then
    stream.send_chunk(encoded)
  else
    encoded(stream.send_chunk)
  end
end

--- Sends a response. The caller must hold the lock.
function Stream:write(response)
  await_window(self.send_chunk)
  send_encoded(self, transport.encode(self.req, self.output, response, self.frame))
end

local function build_encoded(stream, build, ...)
  local _ <close> = capacity.claim_heap()
  local response = build(...)
  return response and transport.encode(stream.req, stream.output, response, stream.frame)
end

--- Sends the result of build(...), unless it is nil. The function runs under a heap claim, and only
--- when the client can take more data.
function Stream:send_lazily(build, ...)
  local _ <close> = self:lock()
  await_window(self.send_chunk)
  local encoded = build_encoded(self, build, ...)
  if encoded then
    send_encoded(self, encoded)
  end
end

function Stream:send(response)
  local _ <close> = self:lock()
  self:write(response)
end

--- Makes the stream end with the error "no leader" once its task has been canceled.
function Stream:mark_leader_lost()
  self.has_lost_leader = true
end

function Stream:__close()
  leader_monitor.remove(self)
end

local function run_scope(method, stream)
  if stream.req.requires_leader then
    leader_monitor.add(stream)
  end
  method.stream(stream)
end

local function run_handler(method, stream)
  if not capacity.has_room(stream.req.user, method.is_renewal) then
    messages.raise {
      code = "busy",
      message = "cannot open the stream: this node has too many streams and "
        .. "watches; use another node, or raise limits.script_memory_bytes",
    }
  end
  local claim <close> = capacity.claim(stream.req.user, capacity.stream_units(method, stream.req))
  stream.claim = claim
  if method.open then
    method.open(stream)
  end
  -- etcd.leader_monitor ends a stream by canceling the task of this scope. This task survives, and
  -- can report the reason to the client.
  local ok, err = pcall(mk.task.scope, run_scope, method, stream)
  if stream.has_lost_leader then
    messages.raise { code = "not_leader" }
  end
  if not ok then
    error(err, 0)
  end
end

--- Raises an error if a request is too large to be retained for the lifetime of a stream.
function transport.check_stream_request(encoded)
  if #encoded > STREAM_REQUEST_BYTES_MAX then
    messages.raise { code = "too_large" }
  end
end

--- Runs a streaming method. Returns the gRPC error that ended it, if any.
function transport.run_stream(method, req, receive, send, frame)
  local stream <close> = setmetatable({
    req = req,
    receive = receive,
    send_chunk = send,
    frame = frame,
    output = method.output,
    id = core.http_stream_id(),
    is_locked = false,
  }, Stream)
  stream.mutex = setmetatable({ stream = stream, slot = mk.task.channel(1) }, Mutex)
  req.headers = nil -- The headers can use more memory than the rest of the stream's state.
  local _, err = messages.try(run_handler, method, stream)
  return err
end

--- Runs a streaming method to its end and returns all of its output, so that an error, which is
--- raised, can still determine the status of the call.
function transport.collect_stream(method, req, receive, frame)
  local chunks = {}
  local function collect(chunk)
    table.insert(chunks, chunk)
  end
  local err = transport.run_stream(method, req, receive, collect, frame)
  if err then
    error(err, 0)
  end
  return table.concat(chunks)
end

--- Runs a unary method and returns its response as transport.encode does. A handler sets
--- req.committed_at after it commits a write, so that a later failure is not mistaken for a
--- rejection.
function transport.call(method, req, decode, frame)
  local encoded, waiting_method = begin_call(method, req, decode, frame)
  if encoded then
    return encoded
  end
  -- The wait has the limits of a stream. Unlike a stream, it sends no HTTP status until it ends,
  -- because a client may take an early status for success.
  messages.check(core.http_defer())
  return transport.collect_stream(waiting_method, req, NO_REQUESTS, frame)
end

return transport
