-- The etcd Put, DeleteRange and Txn APIs, mapped to kv commands. A request is validated completely
-- before it changes any key. etcd.plan executes the transactions. `request` is the decoded message,
-- and `req` is the etcd.Call that carries it.
local codes = require "etcd.codes"
local core = require "moonkeeper.core"
local cursor = require "moonkeeper.util.cursor"
local messages = require "etcd.messages"
local plan = require "etcd.plan"
local range = require "etcd.range"

local txn = {}

local OPERATIONS_MAX = 128
local ITEMS_MAX = 512 -- operations and comparisons in all branches; bounds the cost of validation
-- maximum transaction nesting depth that kv arguments and results can represent
local DEPTH_MAX = 10
local TOP_DEPTH <const> = 1

-- ---- request validation -------------------------------------------------------------------------

local function check_put(request)
  range.check_key(request)
  if request.ignore_value and request.value and request.value ~= "" then
    messages.fail(codes.INVALID_ARGUMENT, "etcdserver: value is provided")
  elseif request.ignore_lease and request.lease and request.lease ~= 0 then
    messages.fail(codes.INVALID_ARGUMENT, "etcdserver: lease is provided")
  end
end

-- `ops_left` limits the length of each list, and a nested transaction gets what its parent has left
-- over. `seen.items` counts the operations and comparisons of the whole request.
local function check_txn(request, ops_left, depth, seen)
  if depth > DEPTH_MAX then
    messages.fail(codes.INVALID_ARGUMENT, "cannot run the transaction: it is nested too deeply")
  end
  local compare = request.compare or {}
  local success = request.success or {}
  local failure = request.failure or {}
  local count = math.max(#compare, #success, #failure)
  seen.items = seen.items + #compare + #success + #failure
  if count > ops_left or seen.items > ITEMS_MAX then
    messages.fail(codes.INVALID_ARGUMENT, "etcdserver: too many operations in txn request")
  end
  for _, item in ipairs(compare) do
    range.check_key(item)
  end
  for _, ops in ipairs { success, failure } do
    for _, op in ipairs(ops) do
      local kind, nested = plan.unwrap(op)
      if kind == "put" then
        check_put(nested)
      elseif kind == "txn" then
        check_txn(nested, ops_left - count, depth + 1, seen)
      else
        range.check(nested)
      end
    end
  end
end

local function is_deleted(deletes, key)
  for _, request in ipairs(deletes) do
    local to = request.range_end
    if range.is_single(request) then
      if key == request.key then
        return true
      end
    elseif key >= request.key then
      if to == "\0" or key < to then -- "\0" means that the range has no end.
        return true
      end
    end
  end
  return false
end

-- Rejects a key that is put twice, or both put and deleted, except in opposite branches of a nested
-- transaction. Returns the set of put keys and the list of deletions.
local function check_duplicates(ops)
  local puts = {}
  local deletes = {}
  -- opposite_puts has the keys of the other branch, which have already been checked and added.
  local function add(key, opposite_puts)
    if opposite_puts and opposite_puts[key] then
      return
    end
    core.reset_budget() -- Lua compares strings with many NUL bytes slowly.
    if puts[key] or is_deleted(deletes, key) then
      messages.fail(codes.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request")
    end
    puts[key] = true
  end
  -- The deletions are collected first, because a put conflicts with them regardless of the order.
  for _, op in ipairs(ops or {}) do
    deletes[#deletes + 1] = op.request_delete_range -- nil for other operations
  end
  for _, op in ipairs(ops or {}) do
    if op.request_txn then
      local success_puts, success_deletes = check_duplicates(op.request_txn.success)
      local failure_puts, failure_deletes = check_duplicates(op.request_txn.failure)
      for key in pairs(success_puts) do
        add(key)
      end
      for key in pairs(failure_puts) do
        add(key, success_puts)
      end
      table.move(success_deletes, 1, #success_deletes, #deletes + 1, deletes)
      table.move(failure_deletes, 1, #failure_deletes, #deletes + 1, deletes)
    end
  end
  for _, op in ipairs(ops or {}) do
    if op.request_put then
      add(op.request_put.key)
    end
  end
  return puts, deletes
end

-- ---- requests -----------------------------------------------------------------------------------

function txn.put(request)
  check_put(request)
  local result = messages.propose("set", plan.put_arguments(request))
  return { header = messages.header(result.index), prev_kv = plan.previous_of(request, result) }
end

local function delete_key(request)
  local result =
    messages.propose("delete", { key = request.key, previous = request.prev_kv or nil })
  return {
    header = messages.header(result.index),
    deleted = result.deleted and 1 or 0,
    prev_kvs = { plan.previous_of(request, result) },
  }
end

-- Opens a cursor for the records that a deletion will remove. It knows their size at once, but
-- reads them only when advance(revision) is called after the deletion, with the revision that
-- precedes it.
local function prepare_previous(request, limit)
  return messages.check(
    cursor.open(range.bounds(request, { prepare = true, packed = true, limit = limit }))
  )
end

-- Returns a list with space reserved for all records in the range. Reserving the space first
-- ensures that no keys are deleted if the records do not fit.
local function reserve_previous(request, req)
  local all <close> = prepare_previous(request)
  local prev_kvs = messages.records(req, "DeleteRangeResponse", "prev_kvs")
  messages.check_buffered(prev_kvs:reserve(messages.estimate_bytes(req, all.page)))
  return prev_kvs
end

-- Deletes one batch of keys from the start of a range. If prev_kvs is given, the deleted records
-- are appended to it.
local function delete_batch(request, req, prev_kvs)
  local previous <close> = prev_kvs and prepare_previous(request, plan.DELETE_MAX)
  local result =
    messages.propose("delete_range", range.bounds(request, { limit = plan.DELETE_MAX }))
  req.committed_at = result.index
  if previous then
    messages.check(previous:advance(result.index - 1))
    range.copy_pages(previous, prev_kvs)
  end
  return result
end

-- Handles DeleteRange. A range with more than plan.DELETE_MAX keys takes several commands, so its
-- deletion is not atomic.
function txn.delete(request, req)
  range.check_key(request)
  if range.is_single(request) then
    return delete_key(request)
  end
  local prev_kvs
  if request.prev_kv then
    prev_kvs = reserve_previous(request, req)
  end
  local response = { deleted = 0, prev_kvs = prev_kvs }
  repeat
    local result = delete_batch(request, req, response.prev_kvs)
    response.header = messages.header(result.index)
    response.deleted = response.deleted + #result.deleted
  until not result.more
  return response
end

function txn.handle(request, req)
  check_txn(request, OPERATIONS_MAX, TOP_DEPTH, { items = 0 })
  check_duplicates(request.success)
  check_duplicates(request.failure)
  return plan.execute(request, req)
end

return txn
