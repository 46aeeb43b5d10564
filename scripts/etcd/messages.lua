-- Requests and responses in the Protocol Buffers JSON mapping. Zero, false and empty fields are
-- omitted.
local mk = require "moonkeeper"

local messages = {}

-- ---- errors --------------------------------------------------------------------------------------

-- HTTP status for each gRPC code.
local STATUS = { [3] = 400, [5] = 404, [7] = 403, [8] = 429, [9] = 412, [11] = 400, [14] = 503 }

-- Raises a gRPC error. Clients match on the message text.
function messages.fail(code, message) error({ grpc_code = code, message = message }, 0) end

local ERRORS_BY_CODE = {
  not_leader = { 14, "etcdserver: no leader" },
  timeout = { 14, "etcdserver: request timed out" },
  outcome_unknown = { 14, "etcdserver: request timed out" },
  unreachable = { 14, "etcdserver: request timed out" },
  shutdown = { 14, "etcdserver: server stopped" },
  busy = { 8, "etcdserver: too many requests" },
  no_space = { 8, "etcdserver: mvcc: database space exceeded" },
  quota_exceeded = { 8, "etcdserver: mvcc: database space exceeded" },
  too_large = { 3, "etcdserver: request is too large" },
  exists = { 9, "etcdserver: lease already exists" },
  denied = { 7, "etcdserver: permission denied" },
}
-- These kv errors share a code and are distinguished by their message.
local ERRORS_BY_MESSAGE = {
  { "^lease not found", 5, "etcdserver: requested lease not found" },
  { "^cannot keep the", 3, "etcdserver: key not found" },
  { "^cannot modify key", 3, "etcdserver: duplicate key given in txn request" },
  { "^a transaction can have at most %d+ operations", 3, "etcdserver: too many operations in txn request" },
}

-- Raises the etcd equivalent of a moonkeeper error.
function messages.raise(err)
  local mapped = ERRORS_BY_CODE[err.code]
  if mapped then messages.fail(mapped[1], mapped[2]) end
  for _, text in ipairs(ERRORS_BY_MESSAGE) do
    if err.message:find(text[1]) then messages.fail(text[2], text[3]) end
  end
  messages.fail(3, err.message)
end

local function call_kv(method, name, args, opts)
  local done, err = method("kv", name, args, opts)
  if not done then messages.raise(err) end
  return done
end

function messages.propose(command, args) return call_kv(mk.raft.propose, command, args) end

function messages.query(name, args, opts) return call_kv(mk.raft.query, name, args, opts) end

-- ---- requests ------------------------------------------------------------------------------------

local read = {}

function read.text(value)
  if type(value) ~= "string" then messages.fail(3, "expected a string, got " .. type(value)) end
  return value
end

function read.bytes(value)
  local bytes = mk.base64.decode(read.text(value))
  if not bytes then messages.fail(3, "illegal base64 data") end
  return bytes
end

function read.int(value)
  local number = type(value) == "string" and value:find "^%-?%d+$" and tonumber(value) or value
  number = type(number) == "number" and math.tointeger(number)
  return number or messages.fail(3, "expected an integer")
end

function read.bool(value)
  if type(value) ~= "boolean" then messages.fail(3, "expected a boolean") end
  return value
end

local function camel_case(name) return (name:gsub("_(%l)", string.upper)) end

-- Decodes a message. `fields` maps each name to a type ("bytes", "int", ...), a list of enum names
-- numbered from 0, or a decoder function.
function messages.read(fields, from)
  if type(from) ~= "table" then messages.fail(3, "expected an object") end
  local request = {}
  for name, kind in pairs(fields) do
    local value = from[name]
    if value == nil then value = from[camel_case(name)] end
    if value == nil or value == mk.null then
      request[name] = nil
    elseif type(kind) == "function" then
      request[name] = kind(value)
    elseif type(kind) == "string" then
      request[name] = read[kind](value)
    elseif type(value) == "string" then
      for i, known in ipairs(kind) do
        if known == value then request[name] = i - 1 end
      end
      if not request[name] then messages.fail(3, ("unknown value %q for enum"):format(value)) end
    else
      request[name] = read.int(value)
    end
  end
  return request
end

function messages.list_of(fields)
  return function(values)
    if type(values) ~= "table" then messages.fail(3, "expected a list") end
    local list = {}
    for i, value in ipairs(values) do list[i] = messages.read(fields, value) end
    return list
  end
end

-- ---- responses ----------------------------------------------------------------------------------

function messages.int(number) return number and number ~= 0 and ("%d"):format(number) or nil end

function messages.bytes(bytes) return bytes ~= "" and mk.base64.encode(bytes) or nil end

-- Derives a stable numeric ID from a name with FNV-1a.
function messages.id_of(name)
  local hash = 0xcbf29ce484222325
  for i = 1, #name do hash = (hash ~ name:byte(i)) * 0x100000001b3 end
  return ("%d"):format(hash & math.maxinteger)
end

local cluster_id, member_id = messages.id_of(mk.info().cluster), messages.id_of(mk.info().id)

function messages.header(index)
  return { cluster_id = cluster_id, member_id = member_id, revision = messages.int(index),
    raft_term = messages.int(mk.raft.status().term) }
end

local CHUNK_SIZE = 500 -- keeps each step well within the CPU time budget
local records = 0

-- Converts a kv record to an etcd KeyValue, encoding non-string values as JSON. May yield.
function messages.record(item, key)
  records = (records + 1) % CHUNK_SIZE
  if records == 0 then mk.task.checkpoint() end
  local value = item.value
  if value ~= nil and type(value) ~= "string" then value = mk.json.encode(value) end
  return { key = messages.bytes(key or item.key), value = value and messages.bytes(value),
    create_revision = messages.int(item.created), mod_revision = messages.int(item.version),
    version = messages.int(item.changes), lease = messages.int(item.lease) }
end

-- Encodes a large response in chunks to stay within the CPU time budget.
local function encode(result)
  local name = result.kvs and "kvs" or "prev_kvs"
  local list, chunks = result[name], {}
  if not list or #list <= CHUNK_SIZE then return mk.json.encode(result) end
  for i = 1, #list, CHUNK_SIZE do
    local chunk = table.move(list, i, math.min(i + CHUNK_SIZE - 1, #list), 1, {})
    chunks[#chunks + 1] = mk.json.encode(chunk):sub(2, -2)
    mk.task.checkpoint()
  end
  result[name] = nil
  chunks[1] = ('%s,"%s":[%s'):format(mk.json.encode(result):sub(1, -2), name, chunks[1])
  chunks[#chunks] = chunks[#chunks] .. "]}"
  local body = table.concat(chunks, ",")
  mk.task.checkpoint()
  return body
end

-- Builds a response from a table, encoded JSON, or a streaming function.
function messages.json(status, value)
  local headers = { ["content-type"] = "application/json" }
  local body = type(value) == "table" and encode(value) or value
  return { status = status, headers = headers, body = body }
end

local function failure(code, message)
  return messages.json(STATUS[code], { error = message, message = message, code = code })
end

-- Returns the response that makes etcd clients authenticate and retry.
function messages.unauthenticated() return failure(3, "etcdserver: user name is empty") end

-- Decodes a request, calls fn(request, req), and encodes its result or error.
function messages.handle(req, fields, fn)
  local done, result = pcall(function()
    local from, err = {}, nil
    if req.body ~= "" then from, err = mk.json.decode(req.body) end
    if from == nil then messages.fail(3, err.message) end
    return fn(messages.read(fields, from), req)
  end)
  if done then return messages.json(200, result) end
  if type(result) ~= "table" or not result.grpc_code then error(result, 0) end
  if result.grpc_code == 7 and not req.user then return messages.unauthenticated() end
  return failure(result.grpc_code, result.message)
end

-- Handles a streaming endpoint, whose requests and responses are sequences of flat JSON objects.
function messages.handle_stream(req, fields, fn)
  local requests, replies = {}, {}
  local position = 1
  while true do -- an unanchored search would take quadratic time on unbalanced input
    local request, after = req.body:match("^%s*(%b{})()", position)
    if not request then break end
    requests[#requests + 1], position = request, after
  end
  if #requests < 2 or req.body:find("%S", position) then return messages.handle(req, fields, fn) end
  for i, request in ipairs(requests) do
    local response = messages.handle({ body = request, user = req.user, headers = req.headers }, fields, fn)
    if response.status ~= 200 then return response end
    replies[i] = response.body
  end
  return messages.json(200, table.concat(replies, "\n"))
end

return messages
