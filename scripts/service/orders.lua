-- Keeps this node's view of the two control records for the maintenance of a service:
--
--   service/NAME       The *order* says what the operator wants. `moonkeeper services` writes it.
--   service-pin/NAME   The *pin* names the only node that may run the service while it is
--                      unmanaged. The holder writes it; see service.maintenance.
--
-- The pin is a record of another kind, so that the permission `operate` does not allow writing it.
local mk = require "moonkeeper"
local address = require "service.address"
local probe = require "service.probe"

-- Without its final slash, the prefix of the orders also matches the pins. One watch thus delivers
-- both kinds in the sequence of their commits.
local PREFIX = mk.unstable.job.control_key("service", ""):sub(1, -2)

---@class service.Order
---@field state "unmanaged"? nil if the service should be managed.
---@field token integer? Fencing token of the holder for which the order is meant.
---@field refusal string? Why the holder has withdrawn the order.
---@field is_forced boolean? Set by `manage --force`.

---@class service.Pin
---@field node string
---@field app string
---@field locks table<string, string> The keys that lock the parts, with their values.
---@field units string[]
---@field parts string Result of orders.format_parts().
---@field confirm_ms integer Time that the node may need to end the maintenance.
---@field is_complete boolean Whether the parts have lost their lifetimes, and no longer depend on the node.

local orders = { loaded = mk.task.event() } -- set when the existing records are known

local me = mk.info().id
local records = {} -- by key
local versions = {} -- by key
local changed = mk.task.event()

function orders.key(group)
  return mk.unstable.job.control_key("service", group.name)
end

function orders.pin_key(group)
  return mk.unstable.job.control_key("service-pin", group.name)
end

---@return service.Order
function orders.get(group)
  return records[orders.key(group)] or {}
end

function orders.is_unmanaged(group)
  return orders.get(group).state == "unmanaged"
end

---@return service.Pin?
function orders.get_pin(group)
  local pin = records[orders.pin_key(group)]
  if pin and pin.locks then
    return pin
  end
  return nil
end

function orders.is_pinned_here(group)
  local pin = orders.get_pin(group)
  return pin ~= nil and pin.node == me
end

function orders.has_complete_pin(group)
  local pin = orders.get_pin(group)
  return pin and pin.is_complete
end

--- Returns the pins of all services by name, including services that are no longer configured.
function orders.list_pins()
  local pins = {}
  for key in pairs(records) do
    local name = key:match "[^/]*$"
    pins[name] = orders.get_pin { name = name }
  end
  return pins
end

--- Lists what a drain of this node must wait for, whether or not it holds the singletons.
function orders.list_drain_reasons()
  local pins = orders.list_pins()
  local reasons = {}
  if not orders.loaded.is_set then
    return { "the states of the services are not known yet" }
  end
  for _, name in ipairs(mk.unstable.sorted_keys(pins)) do
    if pins[name].node == me then
      table.insert(
        reasons,
        ("service %s is unmanaged; run moonkeeper services manage %s"):format(name, name)
      )
    end
  end
  return reasons
end

--- Returns the units, the addresses and the accounts of the checks of a group, or of an entry
--- of the configuration, as one string. Comparing such strings tells whether parts have changed.
function orders.format_parts(entry)
  local words = { table.unpack(entry.units or {}) }
  for _, vip in ipairs(entry.addresses or {}) do
    local cidr = vip.cidr or address.parse(vip.address).cidr
    table.insert(words, cidr .. "@" .. mk.unstable.config.replace_with_source(vip.interface))
  end
  for _, user in ipairs(probe.list_users(entry)) do
    table.insert(words, user)
  end
  return table.concat(words, " ")
end

--- Returns true if the app has started with parts other than the parts pinned to this host.
function orders.has_other_parts(group)
  return orders.is_pinned_here(group) and orders.get_pin(group).parts ~= orders.format_parts(group)
end

--- Returns the comparisons for mk.kv.txn which verify that the order and the pin are as this node
--- knows them.
function orders.compare(group)
  local key = orders.key(group)
  local pin_key = orders.pin_key(group)
  return {
    { key = key, version = versions[key] or 0 },
    { key = pin_key, version = versions[pin_key] or 0 },
  }
end

--- Returns the reason why maintenance keeps this node from holding the group, or nil.
function orders.find_obstacle(group)
  local pin = orders.get_pin(group)
  if pin and pin.node ~= me then
    return ("it is unmanaged on %s"):format(pin.node)
  end
  if orders.has_other_parts(group) then
    return "its parts have changed while it is unmanaged"
  end
  -- The parts may still be running here although the pin is gone, or this host is just stopping
  -- them.
  local is_orphaned = group.may_be_detached and not pin
  if group.is_evicting or is_orphaned then
    return "its unmanaged parts have not stopped"
  end
end

--- Declares whether the singleton needs a holder.
function orders.update_idle(group)
  local is_unmanaged = group.may_be_detached or orders.has_complete_pin(group)
  mk.unstable.singleton.set_idle(group.singleton, is_unmanaged and not group.singleton:held())
end

--- Waits until condition() is true, and tests it after each change of a record. `ms` is an optional
--- timeout.
function orders.wait(condition, ms)
  changed:wait_until(condition, ms)
end

--- Calls on_change(name) whenever the orders for a service have changed.
function orders.watch(on_change)
  mk.task.spawn_daemon(mk.kv.follow, PREFIX, function(key, record, version)
    if not key then -- All existing records have been delivered.
      return orders.loaded:set()
    end
    records[PREFIX .. key] = mk.unstable.job.read_control(record)
    versions[PREFIX .. key] = version
    changed:set()
    on_change(key:match "/([^/]*)") -- The key lacks PREFIX, so it is "/NAME" or "-pin/NAME".
  end)
end

return orders
