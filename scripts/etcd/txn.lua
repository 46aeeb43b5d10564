-- The etcd Put, DeleteRange and Txn APIs, mapped to kv commands.
local messages = require "etcd.messages"
local mk = require "moonkeeper"
local range = require "etcd.range"

local txn = {}

local OPERATIONS_MAX = 128
local DELETE_MAX = 1000 -- keys deleted per command

local RELATIONS = { [0] = "=", ">", "<", "!=" }
-- The etcd and kv field names for each comparison target.
local FIELDS = { [0] = { "version", "changes" }, { "create_revision", "created" },
  { "mod_revision", "version" }, { "value", "value" }, { "lease", "lease" } }

-- ---- request validation -------------------------------------------------------------------------

local function check_put(request)
  range.check_key(request)
  if request.ignore_value and (request.value or "") ~= "" then
    messages.fail(3, "etcdserver: value is provided")
  elseif request.ignore_lease and (request.lease or 0) ~= 0 then
    messages.fail(3, "etcdserver: lease is provided")
  end
end

local function check_txn(request, ops_left)
  local compare, success, failure = request.compare or {}, request.success or {}, request.failure or {}
  local count = math.max(#compare, #success, #failure)
  if count > ops_left then messages.fail(3, "etcdserver: too many operations in txn request") end
  for _, item in ipairs(compare) do range.check_key(item) end
  for _, ops in ipairs { success, failure } do
    for _, op in ipairs(ops) do
      if op.request_put then
        check_put(op.request_put)
      elseif op.request_txn then
        check_txn(op.request_txn, ops_left - count)
      elseif op.request_range or op.request_delete_range then
        range.check_key(op.request_range or op.request_delete_range)
      else
        messages.fail(3, "etcdserver: key not found")
      end
    end
  end
end

local function is_deleted(deletes, key)
  for _, request in ipairs(deletes) do
    local to = request.range_end
    if range.is_single(request) then
      if key == request.key then return true end
    elseif key >= request.key and (to == "\0" or key < to) then
      return true
    end
  end
  return false
end

-- Rejects a key that is put twice, or both put and deleted, except in opposite branches of a nested
-- transaction. Returns the set of put keys and the list of deletions.
local function check_duplicates(ops)
  local puts, deletes = {}, {}
  local function add(key, exclusive)
    if exclusive and exclusive[key] then return end
    if puts[key] or is_deleted(deletes, key) then
      messages.fail(3, "etcdserver: duplicate key given in txn request")
    end
    puts[key] = true
  end
  for _, op in ipairs(ops or {}) do deletes[#deletes + 1] = op.request_delete_range end
  for _, op in ipairs(ops or {}) do
    if op.request_txn then
      local success, deleted = check_duplicates(op.request_txn.success)
      local failure, deleted_else = check_duplicates(op.request_txn.failure)
      for key in pairs(success) do add(key) end
      for key in pairs(failure) do add(key, success) end
      table.move(deleted, 1, #deleted, #deletes + 1, deletes)
      table.move(deleted_else, 1, #deleted_else, #deletes + 1, deletes)
    end
  end
  for _, op in ipairs(ops or {}) do
    if op.request_put then add(op.request_put.key) end
  end
  return puts, deletes
end

-- ---- conversion to and from kv operations -------------------------------------------------------

local function put_operation(request)
  return { op = "set", key = request.key, value = not request.ignore_value and (request.value or "") or nil,
    lease = request.lease ~= 0 and request.lease or nil, previous = request.prev_kv,
    keep_value = request.ignore_value, keep_lease = request.ignore_lease }
end

local function put_response(request, result)
  local previous = result.previous
  return { prev_kv = previous and previous ~= mk.null and messages.record(previous, request.key) or nil }
end

local function delete_operation(request)
  if range.is_single(request) then return { op = "delete", key = request.key, previous = request.prev_kv } end
  return range.bounds(request, { op = "delete_range", previous = request.prev_kv })
end

local function delete_response(request, result)
  local previous, deleted = result.previous, result.deleted
  if type(deleted) == "boolean" then
    deleted = deleted and { request.key } or {}
    previous = previous and previous ~= mk.null and { previous } or {}
  end
  local prev_kvs = {}
  for i, item in ipairs(previous or {}) do prev_kvs[i] = messages.record(item, deleted[i]) end
  return { deleted = #deleted, prev_kvs = prev_kvs[1] and prev_kvs }
end

local transaction, transaction_response

-- For each request type, the functions that build its kv operations and its response.
local KINDS = {
  put = { function(request) return { put_operation(request) } end, put_response },
  delete_range = { function(request) return { delete_operation(request) } end, delete_response },
  range = { range.operations, range.response },
  txn = { function(request) return { transaction(request) } end,
    function(request, result) return transaction_response(request, result) end },
}

local function kind_of(op)
  for name, kind in pairs(KINDS) do
    if op["request_" .. name] then return name, op["request_" .. name], kind end
  end
end

local function operations(requests)
  local ops = mk.array {}
  for _, op in ipairs(requests or {}) do
    local _, request, kind = kind_of(op)
    for _, kv_op in ipairs(kind[1](request)) do ops[#ops + 1] = kv_op end
  end
  return ops
end

local function convert_comparison(item)
  local field = FIELDS[item.target or 0] or FIELDS[0]
  local missing = field[1] == "value" and "" or 0
  local to = { op = RELATIONS[item.result or 0], [field[2]] = item[field[1]] or missing }
  if not range.is_single(item) then return range.bounds(item, to) end
  to.key = item.key
  return to
end

function transaction(request)
  local compare = mk.array {}
  for i, item in ipairs(request.compare or {}) do compare[i] = convert_comparison(item) end
  return { op = "txn", compare = compare, ops = operations(request.success),
    otherwise = operations(request.failure) }
end

function transaction_response(request, result)
  local responses, at = {}, 1
  for i, op in ipairs(request[result.succeeded and "success" or "failure"] or {}) do
    local name, op_request, kind = kind_of(op)
    local count = name == "range" and #range.operations(op_request) or 1
    local response = kind[2](op_request, table.unpack(result.results, at, at + count - 1))
    response.header = { revision = result.index }
    responses[i] = { ["response_" .. name] = response }
    at = at + count
  end
  return { succeeded = result.succeeded or nil, responses = responses[1] and responses }
end

-- ---- requests ------------------------------------------------------------------------------------

local function propose(op)
  local name = op.op
  op.op = nil
  return messages.propose(name, op)
end

function txn.put(request)
  check_put(request)
  local result = propose(put_operation(request))
  local response = put_response(request, result)
  response.header = messages.header(result.index)
  return response
end

-- Deletes a large range with multiple commands.
function txn.delete(request)
  range.check_key(request)
  local result
  local count, prev_kvs = 0, {}
  repeat
    local op = delete_operation(request)
    if op.op == "delete_range" then op.limit = DELETE_MAX end
    result = propose(op)
    local batch = delete_response(request, result)
    count = count + (batch.deleted or 0)
    for _, kv in ipairs(batch.prev_kvs or {}) do prev_kvs[#prev_kvs + 1] = kv end
  until not result.more
  return { header = messages.header(result.index), deleted = count,
    prev_kvs = prev_kvs[1] and prev_kvs }
end

local function is_read_only(request)
  for _, ops in ipairs { request.success or {}, request.failure or {} } do
    for _, op in ipairs(ops) do
      if not (op.request_range or op.request_txn and is_read_only(op.request_txn)) then return false end
    end
  end
  return true
end

function txn.handle(request)
  check_txn(request, OPERATIONS_MAX)
  check_duplicates(request.success)
  check_duplicates(request.failure)
  local op = transaction(request)
  op.op = nil
  local result = (is_read_only(request) and messages.query or messages.propose)("txn", op)
  local response = transaction_response(request, result)
  response.header = messages.header(result.index)
  return response
end

return txn
