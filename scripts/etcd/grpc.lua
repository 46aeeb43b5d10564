-- The gRPC protocol. The node's HTTP server handles HTTP/2 and splits the input into messages.
local codes = require "etcd.codes"
local messages = require "etcd.messages"
local protobuf = require "moonkeeper.protobuf"
local transport = require "etcd.transport"

local grpc = {}

-- Clients that receive this error authenticate again.
local INVALID_TOKEN =
  { grpc_code = codes.UNAUTHENTICATED, message = "etcdserver: invalid auth token" }

-- Maps each unimplemented method or service to the equivalent moonkeeper subcommand.
local EQUIVALENTS = {
  ["etcdserverpb.Auth"] = "users",
  ["etcdserverpb.Cluster"] = "members",
  ["etcdserverpb.Maintenance"] = "status",
  MemberAdd = "invite",
  MoveLeader = "transfer",
  Snapshot = "backup",
}

-- Returns the texts that precede and follow a message. It is preceded by a byte that tells whether
-- it is compressed, and by its size.
local function frame(size)
  return (">BI4"):pack(0, size), ""
end

local function decode(type_name, bytes)
  local request, err = protobuf.decode(type_name, bytes)
  if request then
    return request
  end
  if err.code == "too_large" then
    messages.raise(err)
  end
  messages.fail(
    codes.INVALID_ARGUMENT,
    "cannot decode the request: it is not a valid " .. type_name
  )
end

-- Returns the headers or trailers for an error. A denied client that has no user is asked to
-- authenticate.
local function status_of(err, req)
  if err.grpc_code == codes.PERMISSION_DENIED and not req.user then
    err = req.has_token and INVALID_TOKEN or messages.NO_USER
  end
  return { ["grpc-status"] = err.grpc_code, ["grpc-message"] = err.message:gsub("%c", " ") }
end

-- Returns the HTTP response of a streaming call. The server later calls its `body` to run the
-- stream, and then sends its `trailers`.
local function open_stream(method, req)
  local response = {}
  function response.body(send, receive)
    local function receive_request()
      local bytes = req.body or receive() -- The first message arrives as the body.
      req.body = nil
      if not bytes then
        return nil
      end
      transport.check_stream_request(bytes)
      return decode(method.input, bytes)
    end
    local err = transport.run_stream(method, req, receive_request, send, frame)
    response.trailers = err and status_of(err, req)
  end
  return response
end

local function respond(method, req)
  transport.admit(method, req)
  if not method.unary then
    return open_stream(method, req)
  end
  local body = transport.call(method, req, decode, frame)
  -- Without a length, the node would count a response in chunks as a long-lived call.
  return {
    body = body,
    headers = req.response_bytes and { ["content-length"] = req.response_bytes },
  }
end

--- Serves one call.
---@param method etcd.Method
function grpc.serve(method, req)
  req.format = "protobuf"
  req.requires_leader = req.headers.hasleader == "true"
  req.has_token = req.headers.authorization ~= nil
  local response, err = messages.try(respond, method, req)
  return response or { headers = status_of(err, req) }
end

--- Rejects a call of an unimplemented method.
function grpc.reject(req)
  local service = req.params.service
  local name = req.params.method
  local message = "moonkeeper does not implement this method"
  local command = EQUIVALENTS[name] or EQUIVALENTS[service]
  if command then
    message = ("%s; use `moonkeeper %s`"):format(message, command)
  end
  return { headers = status_of({ grpc_code = codes.UNIMPLEMENTED, message = message }, req) }
end

return grpc
