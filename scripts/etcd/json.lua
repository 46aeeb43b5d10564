-- The JSON gateway: requests and responses in the Protocol Buffers JSON mapping over HTTP/1.1.
local core = require "moonkeeper.core"
local messages = require "etcd.messages"
local mk = require "moonkeeper"
local protobuf = require "moonkeeper.protobuf"
local transport = require "etcd.transport"

local json = {}

local HEADERS = { ["content-type"] = "application/json" }
-- HTTP status for each gRPC code.
local STATUS = {
  [3] = 400,
  [5] = 404,
  [7] = 403,
  [8] = 429,
  [9] = 412,
  [11] = 400,
  [12] = 501,
  [13] = 500,
  [14] = 503,
}

-- These limits keep the conversion of a request well within the CPU budget of its task.
local LIST_ELEMENTS_MAX = 4096 -- in all lists of a request
local SEQUENCE_BYTES_MAX, SEQUENCE_REQUESTS_MAX = 64 << 10, 128

-- ---- requests ------------------------------------------------------------------------------------

for _, fields in pairs(protobuf.types) do
  for _, field in ipairs(fields) do
    field.camel_case = field.name:gsub("_(%l)", string.upper)
  end
end

-- For each kind of field, a function(value, field, left) that converts a JSON value. `left.elements` is the
-- number of list elements that the request may still contain.
local read = {}

function read.string(value)
  if type(value) ~= "string" then
    messages.fail(3, "expected a string, got " .. type(value))
  end
  return value
end

function read.bytes(value)
  return mk.base64.decode(read.string(value)) or messages.fail(3, "illegal base64 data")
end

function read.integer(value)
  local is_decimal = type(value) == "string" and #value <= 64 and value:find "^%-?%d+$"
  local number = is_decimal and tonumber(value) or value
  number = type(number) == "number" and math.tointeger(number)
  return number or messages.fail(3, "expected an integer")
end

function read.bool(value)
  if type(value) ~= "boolean" then
    messages.fail(3, "expected a boolean")
  end
  return value
end

function read.enum(value, field)
  if type(value) ~= "string" then
    return read.integer(value)
  end
  return field.values[value] or messages.fail(3, "unknown value for enum " .. field.name)
end

local function read_list(values, field, left)
  if type(values) ~= "table" then
    messages.fail(3, "expected a list")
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
    messages.fail(3, "expected an object")
  end
  local message = {}
  for _, field in ipairs(protobuf.types[type_name]) do
    local value = object[field.name]
    if value == nil then
      value = object[field.camel_case]
    end
    if value ~= nil and value ~= mk.null then
      message[field.name] = (field.repeated and read_list or read[field.kind])(value, field, left)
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

-- Returns an iterator that decodes a sequence of objects. No valid string in a streaming request contains a
-- brace.
local function iterate_sequence(type_name, text)
  local position = 1
  return function()
    if not position then
      return nil
    end
    -- An unanchored search would take quadratic time on unbalanced input.
    local object, after = text:match("^%s*(%b{})%s*()", position)
    if not object then
      object, after = text:sub(position), #text + 1
    end
    position = after <= #text and after or nil
    return decode(type_name, object)
  end
end

-- Raises an error unless every request is valid. The requests are decoded again when they are needed, because
-- their tables can be many times as large as the text.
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

-- ---- responses -----------------------------------------------------------------------------------

-- An error message can quote a key that is not UTF-8, which mk.json.encode would reject.
local function printable(message)
  return utf8.len(message) and message or (message:gsub("[\128-\255]", "?"))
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

local function frame_result()
  return '{"result":', "}\n"
end

local function frame_plain()
  return "", ""
end

local function open_stream(method, req)
  transport.check_stream_request(req.body)
  method.check(iterate_sequence(method.input, req.body)())
  return function(send)
    local receive = iterate_sequence(method.input, req.body)
    local err = transport.run_stream(method, req, receive, send, frame_result)
    if err then
      send(stream_error(err))
    end
  end
end

local function error_response(err, req)
  if err.grpc_code == 7 and not req.user then
    err = messages.NO_USER
  end
  local message = printable(err.message)
  return json.response(
    STATUS[err.grpc_code] or 500,
    { error = message, message = message, code = err.grpc_code }
  )
end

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
  req.format, req.requires_leader = "json", req.headers["grpc-metadata-hasleader"] == "true"
  local body, err = messages.try(build_body, method, req)
  if body then
    return { headers = HEADERS, body = body }
  end
  return error_response(err, req)
end

return json
