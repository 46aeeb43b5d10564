-- An operator's orders for the singletons: the control records singleton/NAME/order. While the
-- state of an order is "stopped", the singleton has no holder. Any other order restarts the work
-- that began before it.
local controls = require "moonkeeper.api.cluster.controls"
local kv = require "moonkeeper.api.kv"
local stored = require "moonkeeper.util.stored"
local task = require "moonkeeper.api.task"

local RETRY_MS = 200
local NONE = { version = 0 }
-- Where release 0.4 has stored its orders, and the prefix that turns their names into singleton
-- names.
local OLD_KINDS = {
  { kind = "worker", name_prefix = "" },
  { kind = "service", name_prefix = "service/" },
}

local orders = { is_synced = false }

local known = {} -- { version, is_stopped } by name, also for singletons that do not exist yet

local function key_of(name)
  return controls.key("singleton", name .. "/order")
end

local function is_stop(record)
  return stored.table(record).state == "stopped"
end

--- Returns { version, is_stopped } from this node's view, which can be out of date.
function orders.get(name)
  return known[name] or NONE
end

--- Returns true if the work may start. The node must have applied its claim, and with it all
--- earlier orders.
function orders.permits_start(name)
  local record, err = kv.get(key_of(name), { read = "local" })
  return not err and not is_stop(record)
end

-- Moves the stop orders that release 0.4 has stored to their present keys. Returns false on
-- failure.
local function convert_old_orders(kind, name_prefix)
  local prefix = controls.key(kind, "")
  local items = kv.list(prefix)
  if not items then
    return false
  end
  for _, item in ipairs(items) do
    if is_stop(item.value) then
      -- `action` is the text for the event history, which has recorded it when the order was given.
      item.value.action = nil
      local ops = {
        { op = "delete", key = item.key, if_version = item.version },
        { op = "set", key = key_of(name_prefix .. item.key:sub(#prefix + 1)), value = item.value },
      }
      if not kv.txn(ops, { reserve = true }) then
        return false
      end
    end
  end
  return true
end

--- Follows the control records of all singletons. Calls on_record(key, record, version) for each,
--- as api.cluster.controls does, and on_order(name) when an order has changed. The name is nil
--- after a listing.
function orders.watch(on_record, on_order)
  for _, old in ipairs(OLD_KINDS) do
    while not convert_old_orders(old.kind, old.name_prefix) do
      task.sleep(RETRY_MS)
    end
  end
  controls.watch("singleton", function(key, record, version)
    if not key then -- The listing of all records is complete.
      orders.is_synced = true
      return on_order(nil)
    end
    on_record(key, record, version)
    local name = key:match "^(.*)/order$"
    if not name then
      return
    end
    known[name] = record and { version = version, is_stopped = is_stop(record) }
    on_order(name)
  end)
end

return orders
