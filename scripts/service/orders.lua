-- Follows the control records of the services. `moonkeeper services` writes the first two:
--
--   service/NAME           { state = "stopped" or "unmanaged" }, or { is_forced } after `manage --force`
--   service/NAME/restart   { token }: the holder with this fencing token must restart the service
--   service/NAME/pin       { node, locks, is_complete }: only this node may run it; see service.maintenance
local mk = require "moonkeeper"
local controls = require "moonkeeper.job.controls"

local orders = { loaded = mk.task.event() } -- set when the existing records are known

local me = mk.info().id
local records, versions, changed = {}, {}, mk.task.event()

function orders.is_stopped(group) return (records[group.name] or {}).state == "stopped" end

function orders.is_unmanaged(group) return (records[group.name] or {}).state == "unmanaged" end

function orders.is_forced(group) return (records[group.name] or {}).is_forced end

function orders.pin_key(group) return controls.key("service", group.name .. "/pin") end

function orders.get_pin(group)
  local pin = records[group.name .. "/pin"]
  return pin and type(pin.locks) == "table" and pin or nil
end

function orders.is_pinned_here(group) return (orders.get_pin(group) or {}).node == me end

--- Returns the comparisons for mk.kv.txn which verify that the order and the pin are as this node knows them.
function orders.compare(group)
  return { { key = controls.key("service", group.name), version = versions[group.name] or 0 },
    { key = orders.pin_key(group), version = versions[group.name .. "/pin"] or 0 } }
end

--- Returns true if the holder with this token must stop the group.
function orders.interrupts(group, token)
  return orders.is_stopped(group) or (records[group.name .. "/restart"] or {}).token == token
end

--- Returns the reason why maintenance keeps this node from holding the group, or nil.
function orders.find_obstacle(group)
  local pin = orders.get_pin(group)
  if pin and pin.node ~= me then return ("it is unmanaged on %s"):format(pin.node) end
  if group.is_evicting or group.is_detached and not pin then return "its unmanaged parts have not stopped" end
end

--- Declares whether the singleton needs a holder. That of an unmanaged group is not idle, because a drain of
--- its host must not report success.
function orders.update_idle(group)
  local is_unmanaged = group.is_detached or (orders.get_pin(group) or {}).is_complete
  group.singleton:set_idle(orders.is_stopped(group) or is_unmanaged and not group.singleton:held())
end

--- Waits until condition() is true after a change of any record. `ms` is an optional timeout.
function orders.wait(condition, ms) changed:wait_until(condition, ms) end

--- Calls on_change(name) whenever the orders for a service have changed.
function orders.watch(on_change)
  mk.job.watch_controls("service", function(key, record, version)
    if not key then return orders.loaded:set() end
    records[key], versions[key] = record, version
    changed:set()
    on_change(key:match "^[^/]*")
  end)
end

return orders
