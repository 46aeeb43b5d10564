-- Executes an etcd transaction as one kv transaction plus cursors.
--
-- Comparisons, writes and reads of single keys run in the state machine. A range read can be too
-- large for the state machine or can require the node's history, so it uses a prepared cursor
-- instead. The cursor is read after the commit and sees only the writes that precede the range read
-- in the transaction. If a range cannot be read, this is detected when its cursor is prepared. The
-- read is then replaced with an "abort" operation, so the transaction has no effect if it takes
-- that branch.
--
-- moonkeeper.util.cursor describes prepared cursors.
--
-- try_execute() has three steps: convert the request, run the kv transaction, and build the
-- response. `request` is always a decoded etcd message, and `req` the HTTP call that carries it.
local codes = require "etcd.codes"
local cursor = require "moonkeeper.util.cursor"
local messages = require "etcd.messages"
local mk = require "moonkeeper"
local range = require "etcd.range"

local plan = {}

plan.DELETE_MAX = 1000 -- maximum number of keys that one kv operation can delete

-- The rest of the maximum response size is reserved for the results of the state machine, and for
-- keys that other clients write between the preparation and the commit.
local RANGES_BYTES_MAX = messages.RESPONSE_BYTES_MAX - (16 << 20)

-- Values of Plan.is_inline.
local KEYS_INLINE <const> = true
local KEYS_BY_CURSOR <const> = false

-- The kv operator for each value of Compare.result.
local RELATIONS = { [0] = "=", ">", "<", "!=" }
-- The etcd and kv field names for each comparison target.
local FIELDS = {
  [0] = { etcd = "version", kv = "changes" },
  { etcd = "create_revision", kv = "created" },
  { etcd = "mod_revision", kv = "version" },
  { etcd = "value", kv = "value" },
  { etcd = "lease", kv = "lease" },
}

---@class etcd.Plan
---@field req etcd.Call
---@field is_inline boolean Whether the state machine returns the records of single keys.
---@field reads table<table, {cursor: mk.Cursor, list: userdata, revision: integer?}> Keyed by request.
---@field errors table<string, table> Errors of the "abort" operations, by the message of the operation.
---@field errors_count integer Number of these errors.
---@field read_options table? Options for the next cursor. Only the first read must be linearizable.
---@field bytes integer Estimated size of the reads in the branch that is being converted.
---@field puts table[] Put requests that have been converted.
---@field has_writes boolean? Whether any branch writes. Otherwise, the transaction runs as a query.
---@field revision integer After execution, the revision that the transaction started from.
---@field changes integer Number of key changes that precede the response that is being built.
local Plan = {}

function Plan:__close()
  for _, read in pairs(self.reads) do
    read.cursor:close()
  end
end

-- ---- cursors ------------------------------------------------------------------------------------

-- Returns true if a key is within the bounds that range.bounds() has added to `args`.
local function is_in_range(key, args)
  if args.from and key >= args.from then
    return not args.to or key < args.to
  end
  return key == args.key
end

-- Estimates the encoded size of a prepared range, including the keys that the transaction adds to
-- it.
---@param self etcd.Plan
local function estimate_bytes(self, args, page)
  local size = { records = page.records, bytes = page.bytes }
  if args.revision or args.count_only then -- The response cannot contain the new records.
    return messages.estimate_bytes(self.req, size)
  end
  for _, put in ipairs(self.puts) do
    if is_in_range(put.key, args) then
      size.records = size.records + 1
      size.bytes = size.bytes + #put.key
      if put.value and not args.keys_only then
        size.bytes = size.bytes + #put.value
      end
    end
  end
  return messages.estimate_bytes(self.req, size)
end

-- Prepares a cursor for a request and reserves space for its records in a field of the response.
---@param self etcd.Plan
local function prepare_read(self, request, args, type_name, field)
  args.prepare = true
  local read =
    { cursor = messages.check(cursor.open(args, self.read_options)), revision = args.revision }
  self.reads[request] = read
  self.read_options = { read = "local" }
  local bytes = estimate_bytes(self, args, read.cursor.page)
  if self.bytes + bytes > RANGES_BYTES_MAX then
    local message =
      "cannot run the transaction: its response could exceed %d MiB; request fewer keys"
    messages.fail(codes.RESOURCE_EXHAUSTED, message:format(RANGES_BYTES_MAX >> 20))
  end
  read.list = messages.records(self.req, type_name, field)
  messages.check_buffered(read.list:reserve(bytes))
  self.bytes = self.bytes + bytes
end

-- Copies the records from a prepared cursor into the read's result list. Returns the list and the
-- last page.
---@param self etcd.Plan
local function finish_read(self, read)
  if read.revision then -- A read of the history sees none of the transaction's changes.
    messages.check(read.cursor:advance(read.revision, 0))
  else
    messages.check(read.cursor:advance(self.revision, self.changes))
  end
  range.copy_pages(read.cursor, read.list)
  return read.list, read.cursor.page
end

-- ---- operations ---------------------------------------------------------------------------------
-- For each kind of request, the function in `convert` returns a kv operation or nil. The function
-- in `respond` builds the response, calling next_result to obtain the result of that operation.

local convert = {}
local respond = {}

function convert.range(self, request)
  if self.is_inline and range.is_get(request) then
    return { op = "get", key = request.key }
  end
  prepare_read(self, request, range.arguments(request), "RangeResponse", "kvs")
end

function respond.range(self, request, next_result)
  if not self.reads[request] then
    return range.get_response(request, next_result())
  end
  local kvs, page = finish_read(self, self.reads[request])
  return { kvs = kvs, count = page.count, more = page.more }
end

-- Returns the arguments of the kv command "set" for a PutRequest.
function plan.put_arguments(request)
  local value
  if not request.ignore_value then
    value = request.value or ""
  end
  return {
    key = request.key,
    value = value,
    lease = request.lease ~= 0 and request.lease or nil,
    previous = request.prev_kv or nil,
    keep_value = request.ignore_value or nil,
    keep_lease = request.ignore_lease or nil,
  }
end

-- Returns the KeyValue that a "set" or "delete" replaced, or nil.
function plan.previous_of(request, result)
  local previous = result.previous
  if not previous or previous == mk.null then
    return nil
  end
  return messages.record(previous, request.key)
end

function convert.put(self, request)
  local op = plan.put_arguments(request)
  op.op = "set"
  self.has_writes = true
  table.insert(self.puts, request)
  return op
end

function respond.put(self, request, next_result)
  self.changes = self.changes + 1
  return { prev_kv = plan.previous_of(request, next_result()) }
end

function convert.delete_range(self, request)
  local op = range.bounds(request, { op = range.is_single(request) and "delete" or "delete_range" })
  self.has_writes = true
  if request.prev_kv and op.key and self.is_inline then
    op.previous = true
  elseif request.prev_kv then
    local args = range.bounds(request, { packed = true, limit = plan.DELETE_MAX })
    prepare_read(self, request, args, "DeleteRangeResponse", "prev_kvs")
  end
  return op
end

function respond.delete_range(self, request, next_result)
  local result = next_result()
  local read = self.reads[request]
  local prev_kvs
  if read then
    prev_kvs = finish_read(self, read)
  else
    prev_kvs = { plan.previous_of(request, result) }
  end
  local deleted
  if range.is_single(request) then
    deleted = result.deleted and 1 or 0
  else
    deleted = #result.deleted
  end
  self.changes = self.changes + deleted
  return { deleted = deleted, prev_kvs = prev_kvs }
end

-- ---- transactions -------------------------------------------------------------------------------

-- Returns the operation type of a RequestOp and the request that it contains.
function plan.unwrap(op)
  -- A second request would stay in memory without counting against the limits of the transaction.
  local first_field = next(op)
  if next(op, first_field) then
    messages.fail(codes.INVALID_ARGUMENT, "cannot run an operation that has two requests")
  end
  if op.request_put then
    return "put", op.request_put
  end
  if op.request_range then
    return "range", op.request_range
  end
  if op.request_delete_range then
    return "delete_range", op.request_delete_range
  end
  if op.request_txn then
    return "txn", op.request_txn
  end
  messages.fail(codes.INVALID_ARGUMENT, "etcdserver: key not found")
end

local function convert_comparison(item)
  local field = FIELDS[item.target or 0] or FIELDS[0]
  local default = field.etcd == "value" and "" or 0
  local operand = item[field.etcd] or default
  return range.bounds(item, { op = RELATIONS[item.result or 0], [field.kv] = operand })
end

-- Returns an "abort" operation in place of a range that cannot be read, so that the error counts
-- only if its branch runs. Raises any other error.
---@param self etcd.Plan
local function convert_error(self, err)
  local is_range_error = err.grpc_code == codes.OUT_OF_RANGE
    or err.grpc_code == codes.RESOURCE_EXHAUSTED
  if not is_range_error then
    error(err, 0)
  end
  self.errors_count = self.errors_count + 1
  local message = "range error " .. self.errors_count
  self.errors[message] = err
  return { op = "abort", message = message }
end

---@param self etcd.Plan
local function convert_branch(self, requests)
  local ops = mk.array {}
  for _, wrapped in ipairs(requests or {}) do
    local kind, request = plan.unwrap(wrapped)
    local op, err = messages.try(convert[kind], self, request)
    if err then
      op = convert_error(self, err)
    end
    if op then -- A read that uses a cursor has no operation.
      ops[#ops + 1] = op
    end
  end
  return ops
end

function convert.txn(self, request)
  local op = { op = "txn", compare = mk.array {} }
  local initial_bytes = self.bytes
  for i, item in ipairs(request.compare or {}) do
    op.compare[i] = convert_comparison(item)
  end
  -- Only one branch runs, so the larger one determines the size of the response.
  op.ops = convert_branch(self, request.success)
  local success_bytes = self.bytes
  self.bytes = initial_bytes
  op.otherwise = convert_branch(self, request.failure)
  self.bytes = math.max(self.bytes, success_bytes)
  return op
end

local function iterate(results)
  local at = 0
  return function()
    at = at + 1
    return results[at]
  end
end

function respond.txn(self, request, next_result)
  local result = next_result()
  local responses = {}
  local next_nested = iterate(result.results)
  local header = { revision = result.index }
  local branch = result.succeeded and "success" or "failure"
  for i, wrapped in ipairs(request[branch] or {}) do
    local kind, nested = plan.unwrap(wrapped)
    local response = respond[kind](self, nested, next_nested)
    response.header = header
    responses[i] = { ["response_" .. kind] = response }
  end
  return { succeeded = result.succeeded, responses = responses }
end

-- Returns the TxnResponse for the result of the kv transaction. Notes the index of a write in the
-- HTTP call.
---@param self etcd.Plan
local function build_response(self, request, result)
  if self.has_writes then
    self.req.committed_at = result.index
    self.revision = result.index - 1 -- The index refers to the transaction's own log entry.
  else
    self.revision = result.index
  end
  local response = respond.txn(self, request, iterate { result })
  response.header = messages.header(result.index)
  return response
end

-- Returns the response, or nil and the error of the kv transaction. Raises all other errors,
-- including the error of an "abort" operation.
local function try_execute(request, req, is_inline)
  local self <close> = setmetatable({
    req = req,
    is_inline = is_inline,
    reads = {},
    errors = {},
    puts = {},
    errors_count = 0,
    bytes = 0,
    changes = 0,
  }, Plan)
  local args = convert.txn(self, request)
  args.op = nil -- Only a nested transaction has this field.
  local result, err = messages.request(self.has_writes and "propose" or "query", "txn", args)
  if not result then
    local range_error = self.errors[err.message]
    if range_error then
      error(range_error, 0)
    end
    -- Free the response buffers that prepare_read() has reserved.
    for _, list in ipairs(req.lists) do
      list:clear()
    end
    return nil, err
  end
  return build_response(self, request, result)
end

local function exceeds_machine_limits(err)
  return err.reason == "invalid_result" or err.reason == "instruction_limit"
end

-- Executes a valid TxnRequest and returns its response. If the results of its single-key operations
-- exceed the limits of the state machine, the transaction has no effect and is retried with cursors
-- to read those keys.
function plan.execute(request, req)
  local response, err = try_execute(request, req, KEYS_INLINE)
  if err and exceeds_machine_limits(err) then
    response, err = try_execute(request, req, KEYS_BY_CURSOR)
  end
  return messages.check(response, err)
end

return plan
