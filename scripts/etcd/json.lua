-- The JSON gateway: requests and responses in the Protocol Buffers JSON mapping over HTTP/1.1.
--
-- A request is converted to the same table as a gRPC request, so the handlers do not depend on the
-- protocol. The body of a streaming call is a *sequence*: all of its requests, as consecutive JSON
-- objects.
local codes = require "etcd.codes"
local core = require "moonkeeper.core"
local messages = require "etcd.messages"
local mk = require "moonkeeper"
local protobuf = require "moonkeeper.protobuf"
local transport = require "etcd.transport"

local json = {}

local HEADERS = { ["content-type"] = "application/json" }
-- HTTP status for each gRPC code.
local STATUS = {
  [codes.INVALID_ARGUMENT] = 400,
  [codes.NOT_FOUND] = 404,
  [codes.PERMISSION_DENIED] = 403,
  [codes.RESOURCE_EXHAUSTED] = 429,
  [codes.FAILED_PRECONDITION] = 412,
  [codes.OUT_OF_RANGE] = 400,
  [codes.UNIMPLEMENTED] = 501,
  [codes.INTERNAL] = 500,
  [codes.UNAVAILABLE] = 503,
}

-- These limits keep the conversion of a request well within the CPU budget of its task.
local INTEGER_BYTES_MAX = 64
local LIST_ELEMENTS_MAX = 4096 -- in all lists of a request
local SEQUENCE_BYTES_MAX = 64 << 10
local SEQUENCE_REQUESTS_MAX = 128

-- ---- requests -----------------------------------------------------------------------------------

-- The JSON mapping accepts the name of a field both as it is declared and in camel case.
for _, fields in pairs(protobuf.types) do
  for _, field in ipairs(fields) do
    field.camel_case = field.name:gsub("_(%l)", string.upper)
  end
end

-- For each kind of field, a function(value, field, left) that converts a JSON value.
-- `left.elements` is the number of list elements that the request may still contain.
local read = {}

function read.string(value)
  if type(value) ~= "string" then
    messages.fail(codes.INVALID_ARGUMENT, "expected a string, got " .. type(value))
  end
  return value
end

function read.bytes(value)
  local bytes = mk.base64.decode(read.string(value))
  if not bytes then
    messages.fail(codes.INVALID_ARGUMENT, "illegal base64 data")
  end
  return bytes
end

function read.integer(value)
  -- The JSON mapping allows a decimal string in place of a number.
  if type(value) == "string" and #value <= INTEGER_BYTES_MAX and value:find "^%-?%d+$" then
    value = tonumber(value)
  end
  local integer = type(value) == "number" and math.tointeger(value)
  if not integer then
    messages.fail(codes.INVALID_ARGUMENT, "expected an integer")
  end
  return integer
end

function read.bool(value)
  if type(value) ~= "boolean" then
    messages.fail(codes.INVALID_ARGUMENT, "expected a boolean")
  end
  return value
end

function read.enum(value, field)
  if type(value) ~= "string" then
    return read.integer(value)
  end
  local number = field.values[value]
  if not number then
    messages.fail(codes.INVALID_ARGUMENT, "unknown value for enum " .. field.name)
  end
  return number
end

local function read_list(values, field, left)
  if type(values) ~= "table" then
    messages.fail(codes.INVALID_ARGUMENT, "expected a list")
  end
  left.elements = left.elements - #values
  if left.elements < 0 then
    messages.raise { code = "too_large" }
  end
  local list = {}
  for i, value in ipairs(values) do
    list[i] = read[field.kind](value, field, left)
  end
  return list
end

local function read_message(object, type_name, left)
  if type(object) ~= "table" then
    messages.fail(codes.INVALID_ARGUMENT, "expected an object")
  end
  local message = {}
  for _, field in ipairs(protobuf.types[type_name]) do
    local value = object[field.name]
    if value == nil then
      value = object[field.camel_case]
    end
    if value ~= nil and value ~= mk.null then
      if field.repeated then
        message[field.name] = read_list(value, field, left)
      else
        message[field.name] = read[field.kind](value, field, left)
      end
    end
  end
  return message
end

function read.message(value, field, left)
  return read_message(value, field.type, left)
end

local function decode(type_name, text)
  if text == "" then
    return {}
  end
  local object, err = core.json.decode_request(text)
  if object == nil then
    messages.raise(err)
  end
  return read_message(object, type_name, { elements = LIST_ELEMENTS_MAX })
end

-- Returns an iterator that decodes a sequence of objects. Balancing the braces is enough to find
-- the end of an object, because no valid string in a streaming request contains a brace.
local function iterate_sequence(type_name, text)
  local position = 1 -- start of the next object, or nil after the last one
  return function()
    if not position then
      return nil
    end
    -- An unanchored search would take quadratic time on unbalanced input.
    local object, after = text:match("^%s*(%b{})%s*()", position)
    if not object then -- decode() reports what is wrong with the rest.
      object = text:sub(position)
      after = #text + 1
    end
    position = after <= #text and after or nil
    return decode(type_name, object)
  end
end

-- Raises an error unless every request is valid. The requests are decoded again when they are
-- needed, because their tables can be many times as large as the text.
local function check_sequence(type_name, text)
  if #text > SEQUENCE_BYTES_MAX then
    messages.raise { code = "too_large" }
  end
  local count = 0
  for _ in iterate_sequence(type_name, text) do
    count = count + 1
    if count > SEQUENCE_REQUESTS_MAX then
      messages.raise { code = "too_large" }
    end
  end
end

-- ---- responses ----------------------------------------------------------------------------------

-- An error message can quote a key that is not UTF-8, which mk.json.encode would reject.
local function printable(message)
  if utf8.len(message) then
    return message
  end
  return (message:gsub("[\128-\255]", "?"))
end

-- Returns an HTTP response with a plain table as its JSON body.
function json.response(status, value)
  return { status = status, headers = HEADERS, body = mk.json.encode(value) }
end

local function stream_error(err)
  local fields = {
    grpc_code = err.grpc_code,
    http_code = STATUS[err.grpc_code],
    message = printable(err.message),
  }
  return mk.json.encode { error = fields } .. "\n"
end

-- A frame function returns the texts that precede and follow each encoded response.
local function frame_result()
  return '{"result":', "}\n"
end

local function frame_plain()
  return "", ""
end

-- Validates the first request while an error can still set the HTTP status. Returns a
-- function(send) that runs the stream from its beginning.
local function open_stream(method, req)
  transport.check_stream_request(req.body)
  local read_first = iterate_sequence(method.input, req.body)
  method.check(read_first())
  return function(send)
    local receive = iterate_sequence(method.input, req.body)
    local err = transport.run_stream(method, req, receive, send, frame_result)
    if err then
      send(stream_error(err))
    end
  end
end

-- Returns the HTTP response for a gRPC error. A denied client that has no user is asked to
-- authenticate.
local function error_response(err, req)
  if err.grpc_code == codes.PERMISSION_DENIED and not req.user then
    err = messages.NO_USER
  end
  local message = printable(err.message)
  return json.response(
    STATUS[err.grpc_code] or 500,
    { error = message, message = message, code = err.grpc_code }
  )
end

-- Returns the body as a string, or as a function(send) that streams it. Lease renewals are a
-- streaming method, but end with their last request, so their responses are collected in one
-- string.
local function build_body(method, req)
  transport.admit(method, req)
  if method.unary then
    return transport.call(method, req, decode, frame_plain)
  end
  check_sequence(method.input, req.body)
  if not method.is_renewal then
    return open_stream(method, req)
  end
  return transport.collect_stream(
    method,
    req,
    iterate_sequence(method.input, req.body),
    frame_result
  )
end

--- Serves one HTTP request.
---@param method etcd.Method
function json.serve(method, req)
  req.format = "json"
  req.requires_leader = req.headers["grpc-metadata-hasleader"] == "true"
  local body, err = messages.try(build_body, method, req)
  if body then
    return { headers = HEADERS, body = body }
  end
  return error_response(err, req)
end

return json
