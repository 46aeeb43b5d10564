-- Follows the control records for the maintenance of services. `moonkeeper services` writes the first. The
-- second has a kind of its own, so that the permission `operate` does not allow writing it.
--
--   service/NAME           { state = "unmanaged", token } for one holder, { refusal } if that has failed,
--                          or { is_forced } after `manage --force`
--   service-pin/NAME       { node, app, locks, units, parts, confirm_ms, is_complete }: only this node
--                          may run the service; see service.maintenance
local mk = require "moonkeeper"
local address = require "service.address"

-- Without the final slash, one watch delivers both kinds in the order of their commits.
local PREFIX = mk.unstable.job.control_key("service", ""):sub(1, -2)

local orders = { loaded = mk.task.event() } -- set when the existing records are known

local me = mk.info().id
local records, versions, changed = {}, {}, mk.task.event() -- by key

function orders.key(group)
  return mk.unstable.job.control_key("service", group.name)
end

function orders.pin_key(group)
  return mk.unstable.job.control_key("service-pin", group.name)
end

function orders.get(group)
  return records[orders.key(group)] or {}
end

function orders.is_unmanaged(group)
  return orders.get(group).state == "unmanaged"
end

function orders.get_pin(group)
  local pin = records[orders.pin_key(group)]
  return pin and pin.locks and pin or nil
end

function orders.is_pinned_here(group)
  return (orders.get_pin(group) or {}).node == me
end

--- Returns the pins of all services by name, including those that are no longer configured.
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
  local pins, reasons = orders.list_pins(), {}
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

--- Describes what a group or an entry of the configuration uses on this host.
function orders.format_parts(entry)
  local words = { table.unpack(entry.units or {}) }
  for _, vip in ipairs(entry.addresses or {}) do
    local cidr = vip.cidr or address.parse(vip.address).cidr
    table.insert(words, cidr .. "@" .. mk.unstable.config.conceal(vip.interface))
  end
  words[#words + 1] = entry.check and entry.check.user
  return table.concat(words, " ")
end

--- Returns true if the app has started with other parts than those that are pinned to this host.
function orders.has_other_parts(group)
  return orders.is_pinned_here(group) and orders.get_pin(group).parts ~= orders.format_parts(group)
end

--- Returns the comparisons for mk.kv.txn which verify that the order and the pin are as this node knows them.
function orders.compare(group)
  local key, pin_key = orders.key(group), orders.pin_key(group)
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
  if group.is_evicting or group.is_detached and not pin then
    return "its unmanaged parts have not stopped"
  end
end

--- Declares whether the singleton needs a holder.
function orders.update_idle(group)
  local is_unmanaged = group.is_detached or (orders.get_pin(group) or {}).is_complete
  mk.unstable.singleton.set_idle(group.singleton, is_unmanaged and not group.singleton:held())
end

--- Waits until condition() is true after a change of any record. `ms` is an optional timeout.
function orders.wait(condition, ms)
  changed:wait_until(condition, ms)
end

--- Calls on_change(name) whenever the orders for a service have changed.
function orders.watch(on_change)
  mk.task.spawn_daemon(mk.kv.follow, PREFIX, function(key, record, version)
    if not key then
      return orders.loaded:set()
    end
    records[PREFIX .. key], versions[PREFIX .. key] = mk.unstable.job.read_control(record), version
    changed:set()
    on_change(key:match "/([^/]*)")
  end)
end

return orders
