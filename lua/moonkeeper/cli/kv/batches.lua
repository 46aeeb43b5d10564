-- Writes many keys with few transactions, for kv import and kv restore.
local cli = require "moonkeeper.cli"

local TXN_OPS_MAX = 128 -- The state machine enforces this limit.
local COMMAND_BYTES_DEFAULT = 1600 << 10 -- of limits.proposal_bytes
-- The quota that a key uses in addition to its name and value: STATE_ENTRY_OVERHEAD_BYTES, the path
-- of its record, and the other fields of that record with log indexes of up to 32 bits.
local KEY_OVERHEAD_BYTES = 123
local MIB = 1 << 20

---@class kv.Change
---@field action "create"|"update"|"delete"
---@field key string
---@field op table Operation of a transaction.
---@field bytes integer Encoded size of the operation.
---@field growth_bytes integer Change in the use of the quota.

---@class kv.Record The present state of a key.
---@field version integer
---@field value string In MessagePack.

local batches = {}

--- Returns the change that sets a key or, without a value, deletes it. The condition on the version
--- keeps the change from replacing a write, or a lease, that the command has not seen.
---@param key string
---@param value any
---@param record kv.Record? Nil if the key does not exist.
---@return kv.Change
function batches.new_change(key, value, record)
  local op = { op = "set", key = key, value = value, if_version = record and record.version or 0 }
  local change = { action = "create", key = key, op = op, growth_bytes = 0 }
  if record then
    change.action = value == nil and "delete" or "update"
    change.growth_bytes = -(KEY_OVERHEAD_BYTES + #key + #record.value)
  end
  if value == nil then
    op.op = "delete"
  else
    change.growth_bytes = change.growth_bytes + KEY_OVERHEAD_BYTES + #key + #cli.to_msgpack(value)
  end
  change.bytes = #cli.to_msgpack(op)
  return change
end

-- Updates that shrink the state make room for the other writes. Deletions are last, so that an
-- interruption cannot lose a value that moves to another key.
---@param a kv.Change
---@param b kv.Change
---@return boolean
local function is_written_before(a, b)
  if (a.action == "delete") ~= (b.action == "delete") then
    return b.action == "delete"
  elseif a.action ~= "delete" and a.growth_bytes ~= b.growth_bytes then
    return a.growth_bytes < b.growth_bytes
  end
  return a.key < b.key
end

--- Returns the changes in the order that makes a failure least harmful. The largest value is
--- first, so that nothing has changed if the node refuses its size.
---@param changes kv.Change[]
---@return kv.Change[]
function batches.order(changes)
  local ordered = table.move(changes, 1, #changes, 1, {})
  local largest = 1
  table.sort(ordered, is_written_before)
  for i, change in ipairs(ordered) do
    if change.action ~= "delete" and change.bytes > ordered[largest].bytes then
      largest = i
    end
  end
  if largest > 1 then
    table.insert(ordered, 1, table.remove(ordered, largest))
  end
  return ordered
end

--- Divides the changes into lists of operations that normally fit a transaction.
---@param changes kv.Change[] In the order of writing.
---@param bytes_max integer? Of a batch with several operations.
---@return table[][] batches
---@return integer peak_bytes The most by which the state has grown after any of the batches.
function batches.divide(changes, bytes_max)
  bytes_max = bytes_max or COMMAND_BYTES_DEFAULT
  local all = {}
  local batch = {}
  local bytes = 0
  local growth_bytes, peak_bytes = 0, 0
  for _, change in ipairs(changes) do
    if #all == 0 or #batch == TXN_OPS_MAX or bytes + change.bytes > bytes_max then
      peak_bytes = math.max(peak_bytes, growth_bytes)
      batch = {}
      bytes = 0
      all[#all + 1] = batch
    end
    batch[#batch + 1] = change.op
    bytes = bytes + change.bytes
    growth_bytes = growth_bytes + change.growth_bytes
  end
  return all, math.max(peak_bytes, growth_bytes)
end

--- Returns the status of the contacted node, or nil if the user may not read it.
---@return table?
function batches.fetch_status()
  local status, err = cli.request "status"
  if err and err.code == "denied" then
    return nil
  end
  return cli.check(status, err)
end

--- Exits if the state cannot grow by this much. A command that filled the quota would stop halfway,
--- and block the writes of all clients. A user who may not read the quota is not checked.
---@param verb string
---@param growth_bytes integer
function batches.check_quota(verb, growth_bytes)
  local status = growth_bytes > 0 and batches.fetch_status()
  if not status then
    return
  end
  local quota = status.state.quota
  local free_bytes = math.max(0, quota.limit_bytes - quota.used_bytes)
  if growth_bytes > free_bytes then
    local message = "cannot %s: the writes need about %d more bytes before any key is deleted, "
      .. "and only %d of the quota's %d are free"
    -- With a quarter to spare, the state stays below the level of the warning quota_low.
    local enough_mib = (quota.used_bytes + growth_bytes) * 5 // 4 // MIB + 1
    cli.fail(
      "quota_exceeded",
      message:format(verb, growth_bytes, free_bytes, quota.limit_bytes),
      ("Delete data, or run moonkeeper quota set %dMiB"):format(enough_mib)
    )
  end
end

--- Returns true if an error means that a transaction exceeds a limit on its size or its cost. Only
--- the node knows these limits, so the caller halves the batch.
---@param err { code: string }
---@return boolean
function batches.exceeds_limit(err)
  return err.code == "too_large" or err.code == "rejected"
end

---@param ops table[] At least two operations.
---@return table[]
---@return table[]
function batches.halve(ops)
  local half = #ops // 2
  return table.move(ops, 1, half, 1, {}), table.move(ops, half + 1, #ops, 1, {})
end

return batches
