-- Error values and response builders shared by the etcd handlers. A handler fails by raising a
-- *gRPC error*, a table { grpc_code, message }, which the protocol sends to the client. Any other
-- error is a bug.
local codes = require "etcd.codes"
local core = require "moonkeeper.core"
local mk = require "moonkeeper"
local protobuf = require "moonkeeper.protobuf"

local messages = {}

-- ---- errors -------------------------------------------------------------------------------------

-- When etcd clients receive this error, they authenticate and retry the request.
messages.NO_USER =
  { grpc_code = codes.INVALID_ARGUMENT, message = "etcdserver: user name is empty" }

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

-- The gRPC code and message for each error code in src/base/err.h. Without a message, ours is used.
-- Every condition that a retry or another member can resolve is UNAVAILABLE. The Go client derives
-- the code from the messages of etcd, so an entry must not combine such a message with another code
-- than etcd does.
local ERRORS_BY_CODE = {
  not_leader = { codes.UNAVAILABLE, "etcdserver: no leader" },
  timeout = { codes.UNAVAILABLE, "etcdserver: request timed out" },
  outcome_unknown = { codes.UNAVAILABLE, "etcdserver: request timed out" },
  unreachable = { codes.UNAVAILABLE, "etcdserver: request timed out" },
  shutdown = { codes.UNAVAILABLE, "etcdserver: server stopped" },
  busy = { codes.UNAVAILABLE },
  canceled = { codes.UNAVAILABLE },
  expired = { codes.UNAVAILABLE },
  -- These errors concern only one node.
  corrupt = { codes.UNAVAILABLE },
  io = { codes.UNAVAILABLE },
  locked = { codes.UNAVAILABLE },
  no_cluster = { codes.UNAVAILABLE },
  no_space = { codes.UNAVAILABLE },
  stuck = { codes.UNAVAILABLE },
  version = { codes.UNAVAILABLE },
  wrong_cluster = { codes.UNAVAILABLE },
  wrong_node = { codes.UNAVAILABLE },
  -- Every node would reject the request.
  invalid = { codes.INVALID_ARGUMENT },
  rejected = { codes.INVALID_ARGUMENT },
  machine_error = { codes.INVALID_ARGUMENT },
  truncated = { codes.INVALID_ARGUMENT },
  too_large = { codes.INVALID_ARGUMENT, "etcdserver: request is too large" },
  not_found = { codes.NOT_FOUND },
  denied = { codes.PERMISSION_DENIED, "etcdserver: permission denied" },
  quota_exceeded = { codes.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded" },
  conflict = { codes.FAILED_PRECONDITION },
  fenced = { codes.FAILED_PRECONDITION },
  exists = { codes.FAILED_PRECONDITION, "etcdserver: lease already exists" },
}
-- A reason takes precedence over the code.
local ERRORS_BY_REASON = {
  compacted = { codes.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted" },
  future_revision = {
    codes.OUT_OF_RANGE,
    "etcdserver: mvcc: required revision is a future revision",
  },
  cursor_closed = { codes.UNAVAILABLE, "etcdserver: request timed out" },
  unknown_machine = { codes.UNAVAILABLE }, -- A new cluster has not installed kv yet.
  lease_not_found = { codes.NOT_FOUND, "etcdserver: requested lease not found" },
  key_not_found = { codes.INVALID_ARGUMENT, "etcdserver: key not found" },
  duplicate_key = { codes.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request" },
  too_many_operations = { codes.INVALID_ARGUMENT, "etcdserver: too many operations in txn request" },
}

-- Raises the etcd equivalent of a moonkeeper error.
function messages.raise(err)
  local mapped = ERRORS_BY_REASON[err.reason] or ERRORS_BY_CODE[err.code] or { codes.INTERNAL }
  messages.fail(mapped[1], mapped[2] or err.message or err.code)
end

-- Returns the result of a request to the node, or raises its error.
function messages.check(result, err)
  if not result then
    messages.raise(err)
  end
  return result
end

-- Calls "propose" or "query" on the kv state machine. A stored value that is a table stays encoded,
-- because its writer controls how expensive it is to decode; see messages.record.
function messages.request(method, name, args, opts)
  return core.request_records(method, "kv", name, args, opts or {})
end

function messages.propose(command, args)
  return messages.check(messages.request("propose", command, args))
end

function messages.query(name, args, opts)
  return messages.check(messages.request("query", name, args, opts))
end

local BAD_TOKEN_ERRORS = { denied = true, invalid = true, too_large = true }

-- Returns the name of a token's user, or nil if the token is invalid. Raises UNAVAILABLE if the
-- node cannot verify the token.
function messages.user_of(token)
  local name, err = mk.unstable.http.user_of(token)
  if err and not BAD_TOKEN_ERRORS[err.code] then
    messages.fail(codes.UNAVAILABLE, err.message)
  end
  return name
end

-- ---- responses ----------------------------------------------------------------------------------

messages.RESPONSE_BYTES_MAX = 128 << 20

local FNV_OFFSET_BASIS = 0xcbf29ce484222325
local FNV_PRIME = 0x100000001b3

-- Derives a stable numeric ID from a name with FNV-1a.
function messages.id_of(name)
  local hash = FNV_OFFSET_BASIS
  for i = 1, #name do
    hash = (hash ~ name:byte(i)) * FNV_PRIME
  end
  return hash & math.maxinteger -- IDs are unsigned in etcd.
end

local cluster_id = messages.id_of(mk.info().cluster)
local member_id = messages.id_of(mk.info().id)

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

local texts_by_task = setmetatable({}, { __mode = "k" }) -- the buffers that to_json() has created

-- Frees the JSON texts that the current task has converted, including texts that it did not encode.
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

-- Converts any MessagePack value to JSON, approximating what JSON cannot represent. The text can be
-- six times as large as the value, so it is returned in a buffer outside the Lua heap, which can be
-- encoded once.
-- The caller must hold capacity.claim_heap(), because this function yields after each time slice.
-- The buffer is charged to the client until it is encoded or the claim ends.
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

-- Converts a kv record to an etcd KeyValue, encoding non-string values as JSON. A table value has
-- the form { bytes }: a list whose only element is the MessagePack encoding of the stored table.
-- `key` is needed only if the record lacks its key.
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
  local message = "cannot send the response: it exceeds %d MiB; request fewer keys"
  messages.fail(codes.RESOURCE_EXHAUSTED, message:format(messages.RESPONSE_BYTES_MAX >> 20))
end

-- Returns an empty list for a repeated field of a unary response. Its elements are encoded as they
-- are added and are stored outside the Lua heap until the call ends. #list is its size in bytes.
function messages.records(req, type_name, field)
  local list = protobuf.list(req.format, type_name, field)
  req.lists[#req.lists + 1] = list
  return list
end

-- Maps each KeyValue field to the corresponding field of a kv record. The map results from
-- converting a record in which each field has its own name as its value.
local RECORD_KEYS = messages.record {
  key = "key",
  value = "value",
  created = "created",
  version = "version",
  changes = "changes",
  lease = "lease",
}

-- Appends a page of kv records to a list of KeyValues. The page is *packed*, that is, still encoded
-- as the node has sent it. Non-string values become JSON.
function messages.add_records(list, items)
  local done, err = list:add_packed(items, RECORD_KEYS)
  -- The page has a non-string value, and nothing was added.
  if not done and err.code == "invalid" then
    local records = messages.check(core.decode_records(items))
    for i, item in ipairs(records) do
      records[i] = messages.record(item)
    end
    done, err = list:add(records)
  end
  messages.check_buffered(done, err)
end

-- Size of an encoded record, apart from its key and value.
local JSON_RECORD_BYTES = 110
local PROTOBUF_RECORD_BYTES = 16

-- Estimates the encoded size of a range from its `records` and `bytes`. The estimate is slightly
-- high.
function messages.estimate_bytes(req, size)
  if req.format == "json" then
    return size.bytes * 4 // 3 + size.records * JSON_RECORD_BYTES -- Base64 adds a third.
  end
  return size.bytes + size.records * PROTOBUF_RECORD_BYTES
end

return messages
