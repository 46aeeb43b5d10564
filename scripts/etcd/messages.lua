-- Error values and response builders shared by the etcd handlers.
local core = require "moonkeeper.core"
local mk = require "moonkeeper"
local protobuf = require "moonkeeper.protobuf"

local messages = {}

-- ---- errors --------------------------------------------------------------------------------------

-- When etcd clients receive this error, they authenticate and retry the request.
messages.NO_USER = { grpc_code = 3, message = "etcdserver: user name is empty" }

-- Raises a gRPC error. Clients match on the message text.
function messages.fail(code, message)
  error({ grpc_code = code, message = message }, 0)
end

-- Returns the result of fn, or nil and the gRPC error that it raised. Propagates other errors.
function messages.try(fn, ...)
  local ok, result = pcall(fn, ...)
  if ok then
    return result
  end
  if type(result) ~= "table" or not rawget(result, "grpc_code") then
    error(result, 0)
  end
  return nil, result
end

local INTERNAL, UNAVAILABLE = 13, 14

-- The gRPC code and message for each error code in src/base/err.h. Without a message, ours is used. Every
-- condition that a retry or another member can resolve is UNAVAILABLE. The Go client derives the code from
-- the messages of etcd, so an entry must not combine such a message with another code than etcd does.
local ERRORS_BY_CODE = {
  not_leader = { UNAVAILABLE, "etcdserver: no leader" },
  timeout = { UNAVAILABLE, "etcdserver: request timed out" },
  outcome_unknown = { UNAVAILABLE, "etcdserver: request timed out" },
  unreachable = { UNAVAILABLE, "etcdserver: request timed out" },
  shutdown = { UNAVAILABLE, "etcdserver: server stopped" },
  busy = { UNAVAILABLE },
  canceled = { UNAVAILABLE },
  expired = { UNAVAILABLE },
  -- These errors concern only one node.
  corrupt = { UNAVAILABLE },
  io = { UNAVAILABLE },
  locked = { UNAVAILABLE },
  no_cluster = { UNAVAILABLE },
  no_space = { UNAVAILABLE },
  stuck = { UNAVAILABLE },
  version = { UNAVAILABLE },
  wrong_cluster = { UNAVAILABLE },
  wrong_node = { UNAVAILABLE },
  -- Every node would reject the request.
  invalid = { 3 },
  rejected = { 3 },
  machine_error = { 3 },
  truncated = { 3 },
  too_large = { 3, "etcdserver: request is too large" },
  not_found = { 5 },
  denied = { 7, "etcdserver: permission denied" },
  quota_exceeded = { 8, "etcdserver: mvcc: database space exceeded" },
  conflict = { 9 },
  fenced = { 9 },
  exists = { 9, "etcdserver: lease already exists" },
}
-- A reason takes precedence over the code.
local ERRORS_BY_REASON = {
  compacted = { 11, "etcdserver: mvcc: required revision has been compacted" },
  future_revision = { 11, "etcdserver: mvcc: required revision is a future revision" },
  cursor_closed = { UNAVAILABLE, "etcdserver: request timed out" },
  unknown_machine = { UNAVAILABLE }, -- A new cluster has not installed kv yet.
  lease_not_found = { 5, "etcdserver: requested lease not found" },
  key_not_found = { 3, "etcdserver: key not found" },
  duplicate_key = { 3, "etcdserver: duplicate key given in txn request" },
  too_many_operations = { 3, "etcdserver: too many operations in txn request" },
}

-- Raises the etcd equivalent of a moonkeeper error.
function messages.raise(err)
  local mapped = ERRORS_BY_REASON[err.reason] or ERRORS_BY_CODE[err.code] or { INTERNAL }
  messages.fail(mapped[1], mapped[2] or err.message or err.code)
end

-- Returns the result of a request to the node, or raises its error.
function messages.check(result, err)
  return result or messages.raise(err)
end

-- Calls "propose" or "query" on the kv state machine. A stored value that is a table stays encoded, because
-- its writer controls how expensive it is to decode; see messages.record.
function messages.request(method, name, args, opts)
  return core.request_records(method, "kv", name, args, opts or {})
end

function messages.propose(command, args)
  return messages.check(messages.request("propose", command, args))
end

function messages.query(name, args, opts)
  return messages.check(messages.request("query", name, args, opts))
end

-- Returns the name of a token's user, or nil if the token is invalid. Raises UNAVAILABLE if the node cannot
-- verify the token.
function messages.user_of(token)
  local name, err = mk.unstable.http.user_of(token)
  local is_bad_token = err
    and (err.code == "denied" or err.code == "invalid" or err.code == "too_large")
  if err and not is_bad_token then
    messages.fail(UNAVAILABLE, err.message)
  end
  return name
end

-- ---- responses ----------------------------------------------------------------------------------

-- Derives a stable numeric ID from a name with FNV-1a.
function messages.id_of(name)
  local hash = 0xcbf29ce484222325
  for i = 1, #name do
    hash = (hash ~ name:byte(i)) * 0x100000001b3
  end
  return hash & math.maxinteger
end

local cluster_id, member_id = messages.id_of(mk.info().cluster), messages.id_of(mk.info().id)

-- Returns a ResponseHeader. The revision defaults to the last applied index.
function messages.header(index)
  local term, last_applied = core.position()
  return {
    cluster_id = cluster_id,
    member_id = member_id,
    revision = index or last_applied,
    raft_term = term,
  }
end

local texts_by_task = setmetatable({}, { __mode = "k" })

-- Frees the JSON texts that the current task has converted, including those that it did not encode.
function messages.release_texts()
  if not next(texts_by_task) then
    return
  end
  local task = core.current()
  for _, text in ipairs(texts_by_task[task] or {}) do
    text:clear()
  end
  texts_by_task[task] = nil
end

-- Converts any MessagePack value to JSON, approximating what JSON cannot represent. The text can be six times
-- as large as the value, so it is returned in a buffer outside the Lua heap, which can be encoded once.
-- The caller must hold capacity.claim_heap(), because this function yields after each time slice. The buffer
-- is charged to the client until it is encoded or the claim ends.
local function to_json(encoded)
  local task = core.current()
  local step, buffer = core.json.converter(encoded)
  texts_by_task[task] = texts_by_task[task] or {}
  table.insert(texts_by_task[task], buffer)
  local text, err
  repeat
    core.reset_budget()
    text, err = step()
    if err then
      messages.raise(err)
    end
  until text
  return text
end

-- Converts a kv record to an etcd KeyValue, encoding non-string values as JSON. A table value has the form
-- { MESSAGEPACK }.
function messages.record(item, key)
  local value = item.value
  if type(value) == "table" then
    value = to_json(value[1])
  elseif value ~= nil and type(value) ~= "string" then
    value = to_json(mk.msgpack.encode(value))
  end
  return {
    key = key or item.key,
    value = value,
    create_revision = item.created,
    mod_revision = item.version,
    version = item.changes,
    lease = item.lease,
  }
end

-- Returns the result of an operation that buffers a response, or raises its error.
function messages.check_buffered(result, err)
  if result then
    return result
  end
  if err.code ~= "too_large" then
    messages.raise(err)
  end
  messages.fail(8, "cannot send the response: it exceeds 128 MiB; request fewer keys")
end

-- Returns an empty list for a repeated field of a unary response. Its elements are encoded as they
-- are added and are stored outside the Lua heap until the call ends. #list is its size in bytes.
function messages.records(req, type_name, field)
  local list = protobuf.list(req.format, type_name, field)
  req.lists[#req.lists + 1] = list
  return list
end

-- Maps each KeyValue field to the corresponding field of a kv record.
local RECORD_KEYS = messages.record {
  key = "key",
  value = "value",
  created = "created",
  version = "version",
  changes = "changes",
  lease = "lease",
}

-- Appends a packed page of kv records to a list of KeyValues. Non-string values become JSON.
function messages.add_records(list, items)
  local done, err = list:add_packed(items, RECORD_KEYS)
  if not done and err.code == "invalid" then -- The page has a non-string value, and nothing was added.
    local records = messages.check(core.decode_records(items))
    for i, item in ipairs(records) do
      records[i] = messages.record(item)
    end
    done, err = list:add(records)
  end
  messages.check_buffered(done, err)
end

messages.RESPONSE_BYTES_MAX = 128 << 20

-- Estimates the encoded size of a range from its `records` and `bytes`. The estimate is slightly high.
function messages.estimate_bytes(req, size)
  if req.format == "json" then
    return size.bytes * 4 // 3 + size.records * 110
  end
  return size.bytes + size.records * 16
end

return messages
