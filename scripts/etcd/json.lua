-- The JSON gateway: requests and responses in the Protocol Buffers JSON mapping over HTTP/1.1.
local messages = require "etcd.messages"
local mk = require "moonkeeper"
local protobuf = require "moonkeeper.protobuf"
local transport = require "etcd.transport"

local json = {}

local HEADERS = { ["content-type"] = "application/json" }
-- HTTP status for each gRPC code.
local STATUS = { [3] = 400, [5] = 404, [7] = 403, [8] = 429, [9] = 412, [11] = 400, [12] = 501, [14] = 503 }

-- ---- requests ------------------------------------------------------------------------------------

for _, fields in pairs(protobuf.types) do
  for _, field in ipairs(fields) do field.camel_case = field.name:gsub("_(%l)", string.upper) end
end

-- For each kind of field, a function(value, field) that converts a JSON value.
local read = {}

function read.string(value)
  if type(value) ~= "string" then messages.fail(3, "expected a string, got " .. type(value)) end
  return value
end

function read.bytes(value)
  return mk.base64.decode(read.string(value)) or messages.fail(3, "illegal base64 data")
end

function read.integer(value)
  local number = type(value) == "string" and value:find "^%-?%d+$" and tonumber(value) or value
  number = type(number) == "number" and math.tointeger(number)
  return number or messages.fail(3, "expected an integer")
end

function read.bool(value)
  if type(value) ~= "boolean" then messages.fail(3, "expected a boolean") end
  return value
end

function read.enum(value, field)
  if type(value) ~= "string" then return read.integer(value) end
  return field.values[value] or messages.fail(3, ("unknown value %q for enum"):format(value))
end

local function read_list(values, field)
  if type(values) ~= "table" then messages.fail(3, "expected a list") end
  local list = {}
  for i, value in ipairs(values) do list[i] = read[field.kind](value, field) end
  return list
end

local function read_message(object, type_name)
  if type(object) ~= "table" then messages.fail(3, "expected an object") end
  local message = {}
  for _, field in ipairs(protobuf.types[type_name]) do
    local value = object[field.name]
    if value == nil then value = object[field.camel_case] end
    if value ~= nil and value ~= mk.null then
      message[field.name] = (field.repeated and read_list or read[field.kind])(value, field)
    end
  end
  return message
end

function read.message(value, field) return read_message(value, field.type) end

local LARGE_BODY_BYTES, LONG_STRING_BYTES = 128 << 10, 1024

-- Replaces long strings in a JSON text with placeholders. The text must not contain escape sequences; each
-- placeholder contains one and therefore cannot match a real string. Returns the new text and a map from
-- placeholders to the original strings.
local function extract_long_strings(text)
  local parts, strings, copied, close = {}, {}, 1, 0
  while close do
    local open = text:find('"', close + 1, true)
    close = open and text:find('"', open + 1, true)
    if close and close - open > LONG_STRING_BYTES then
      strings["\n" .. open] = text:sub(open + 1, close - 1)
      parts[#parts + 1], copied = text:sub(copied, open) .. "\\n" .. open, close
    end
  end
  return table.concat(parts) .. text:sub(copied), strings
end

local function restore_strings(value, strings)
  if type(value) ~= "table" then return strings[value] or value end
  for key, item in pairs(value) do value[key] = restore_strings(item, strings) end
  return value
end

-- Long strings bypass the JSON parser, because parsing the largest values would consume most of a task's CPU
-- budget.
local function decode(type_name, text)
  if text == "" then return {} end
  local is_large, strings = #text > LARGE_BODY_BYTES, nil
  if is_large and not text:find("\\", 1, true) then text, strings = extract_long_strings(text) end
  local object, err = mk.json.decode(text)
  if object == nil then messages.fail(3, err.message) end
  if is_large then mk.task.checkpoint() end
  return read_message(strings and restore_strings(object, strings) or object, type_name)
end

-- Decodes a sequence of objects. No valid string in a streaming request contains a brace.
local function decode_sequence(type_name, text)
  local requests, position = {}, 1
  repeat -- An unanchored search would take quadratic time on unbalanced input.
    local object, after = text:match("^%s*(%b{})%s*()", position)
    if not object then return { decode(type_name, text) } end
    requests[#requests + 1], position = decode(type_name, object), after
  until position > #text
  return requests
end

-- ---- responses -----------------------------------------------------------------------------------

-- Returns an HTTP response with a plain table as its JSON body.
function json.response(status, value)
  return { status = status, headers = HEADERS, body = mk.json.encode(value) }
end

local function stream_error(err)
  local fields = { grpc_code = err.grpc_code, http_code = STATUS[err.grpc_code], message = err.message }
  return mk.json.encode { error = fields } .. "\n"
end

local function frame_result() return '{"result":', "}\n" end

local function frame_plain() return "", "" end

-- Processes all requests before sending the response, so that an error can determine the HTTP status.
local function answer_each(method, requests, req)
  local lines = {}
  for i, request in ipairs(requests) do
    lines[i] = transport.encode(req, method.output, method.each(request, req), frame_result)
  end
  return table.concat(lines)
end

local function open_stream(method, requests, req)
  transport.check_stream_request(req.body)
  method.check(requests[1])
  return function(send)
    local position = 0
    local function receive()
      position = position + 1
      return requests[position]
    end
    local err = transport.run_stream(method, req, receive, send, frame_result)
    if err then send(stream_error(err)) end
  end
end

local function build_body(method, req)
  transport.admit(method, req)
  if not method.unary then
    local requests = decode_sequence(method.input, req.body)
    return (method.each and answer_each or open_stream)(method, requests, req)
  end
  return transport.call(method, req, decode, frame_plain)
end

--- Serves one HTTP request.
---@param method etcd.Method
function json.serve(method, req)
  req.format, req.requires_leader = "json", req.headers["grpc-metadata-hasleader"] == "true"
  local body, err = messages.try(build_body, method, req)
  if body then return { headers = HEADERS, body = body } end
  if err.grpc_code == 7 and not req.user then err = messages.NO_USER end
  return json.response(STATUS[err.grpc_code] or 500,
    { error = err.message, message = err.message, code = err.grpc_code })
end

return json
