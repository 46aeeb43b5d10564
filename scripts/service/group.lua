-- A group: addresses and systemd units that run together on one node, as one singleton. This module connects
-- the singleton to service.check and service.holder, and watches the group's parts on every node.
local mk = require "moonkeeper"
local address = require "service.address"
local check = require "service.check"
local guards = require "service.guards"
local holder = require "service.holder"
local interface = require "service.interface"
local maintenance = require "service.maintenance"
local monitor = require "service.monitor"
local nonexclusive = require "service.nonexclusive"
local orders = require "service.orders"
local parts = require "service.parts"
local probe = require "service.probe"
local rollout = require "service.rollout"
local systemd = require "service.systemd"

-- An address alone is cheap to move, so bundled:vip does not wait for stall_tolerance_ms.
local VIP_TTL_MS = mk.lease.scale(5000)
-- Units need more of the lease for their cleanup. The lifetimes of the parts end before the lease does, so
-- the minimums are higher than those of mk.singleton.
local TTL_MIN_MS, UNITS_TTL_MIN_MS = mk.lease.scale(4000), mk.lease.scale(6000)
local NONEXCLUSIVE_TTL_MS, NONEXCLUSIVE_TTL_MIN_MS = 1500, 1000
local NONEXCLUSIVE_GRACE_MS = 2000 -- time to remove the address
local START_MS, WARMUP_MS = 90000, 10000 -- The setting start_ms replaces both.
local RENEW_MS = 500
-- The address of bundled:vip lasts for about 2.8 s after a renewal. That must cover this interval, an
-- outage of 2 s, and the reconnection and election that follow it.
local VIP_RENEW_MS = 250
local EXPIRY_GRACE_MS = 500 -- A longer period would make the units stop during an election.
local RETRY_MS, OBSERVE_MS = 1000, 10000
local HOLDER_OBSERVE_MS = 60000 -- service.holder monitors the units itself.
local RELEASE_POLL_MS = 100

---@class service.Kind How a script names its groups.
---@field name string Prefix of singletons and log messages.
---@field has_units boolean? Whether a group can have units.
---@field quorum_guard mk.QuorumGuard? Set by groups.open() if it can.

---@class service.Group The settings of the group, and the following fields.
---@field kind service.Kind
---@field title string Name of the group in messages.
---@field addresses table[] Parsed addresses; see service.interface.
---@field user string? The account that manages the units; nil if the group has none.
---@field is_exclusive boolean False only for a single address; see service.nonexclusive.
---@field withdrawal mk.Task? Removes such an address after the end of its lease.
---@field obstacle string? Why this node cannot hold the group, apart from the periodic checks.
---@field is_stopped boolean? Whether this node has withdrawn, and the group has stopped on it.
---@field is_detached boolean? Whether the parts may be running on this host without lifetimes.
---@field is_evicting boolean? Whether such parts are being stopped.
---@field is_adopted boolean? Whether the holder has taken over such parts, and their check has yet to pass.
---@field version integer? The deployed version that has created the group.
---@field is_valid boolean? Whether this host has no objection to that version.
---@field is_unreadable boolean? Whether is_detached is unknown, because its file keeps failing to be read.
---@field inspected mk.Event Set when this node has tried to stop its leftovers, or is excluded.
---@field states service.UnitState[]? The latest observation of the units.
---@field observe_error string? Why the latest attempt to observe the units has failed.
---@field is_unresponsive boolean? Whether the holder's latest attempt has failed.
---@field last_active table? When the holder last found all units active: { stamp, at_ms }.
---@field stray_unit string? A unit that is running although this node does not hold the group.
---@field phase string? See holder.run().
---@field running mk.Holder? The latest term as the holder in which the group began to start.
---@field timer table? The lease unit as { pid, expires_ms, delay_ms }; nil if it has ended.
---@field warmup_ms integer Time for the check to pass once the units are active.
---@field last_held table? The latest lease and when it was last seen to be held: { lease, at_ms }.

local groups = {}

local by_name = {} -- A group that is being restarted stays here, so that its units keep their guards.
local has_labels = mk.task.event() -- set when the labels of the nodes are known

groups.ADDRESS_FIELDS = {
  address = { type = "string", required = true, check = address.find_error },
  interface = { type = "string", required = true, min = 1, max = 15, format = "name" },
}

--- Returns the schema of a group with the settings that both scripts have, in addition to `own`.
function groups.fields(own)
  local fields = mk.unstable.job.fields({
    prefer = { type = "table", unique = true, items = { type = "string", min = 1 } },
    check = probe.RULE,
    interval_ms = probe.INTERVAL_RULE,
    fall = probe.FALL_RULE,
    rise = { type = "integer", min = 1, default = 2 },
    ttl_ms = { type = "integer", max = 600000 },
  }, { "nodes", "labels" })
  for name, rule in pairs(own) do
    fields[name] = rule
  end
  return fields
end

--- Returns an error message if the lease of a group with these settings is too short.
function groups.find_ttl_error(entry)
  if entry.exclusive == false then
    local is_short = entry.ttl_ms and entry.ttl_ms < NONEXCLUSIVE_TTL_MIN_MS
    return is_short and ("ttl_ms must be at least %d"):format(NONEXCLUSIVE_TTL_MIN_MS) or nil
  end
  local min_ms = entry.units and UNITS_TTL_MIN_MS or TTL_MIN_MS
  if not entry.ttl_ms or entry.ttl_ms >= min_ms then
    return nil
  end
  return ("ttl_ms must be at least %d%s, or an election could stop a healthy holder"):format(
    min_ms,
    entry.units and " with units" or ""
  )
end

--- Returns an error message if two groups, or two parts of one, have the same address or unit. An element of
--- the list has the fields `addresses` and `units`, both optional.
function groups.find_duplicate(entries)
  local first = {}
  for i, entry in ipairs(entries) do
    local listed = {}
    for _, vip in ipairs(entry.addresses or {}) do
      table.insert(listed, "the address " .. address.parse(vip.address).ip)
    end
    for _, unit in ipairs(entry.units or {}) do
      table.insert(listed, "the unit " .. unit)
    end
    for _, part in ipairs(listed) do
      if first[part] == i then
        return ("element %d has %s twice"):format(i, part)
      end
      if first[part] then
        return ("elements %d and %d both have %s"):format(first[part], i, part)
      end
      first[part] = i
    end
  end
end

-- ---- watching the host ---------------------------------------------------------------------------

-- On a host that must not run the group, units of the same names may serve another purpose.
local function may_touch(group)
  return not group.user or mk.unstable.job.allows { nodes = group.nodes, labels = group.labels }
end

-- A host that has been excluded keeps its guards, because its units may be enabled at boot. So does a
-- unit that is unmanaged but no longer configured, which any unit may be until the pins are known.
local function list_managed_units()
  local units = orders.loaded.is_set and {} or { ["*"] = false }
  for _, pin in pairs(orders.list_pins()) do
    for _, unit in ipairs(pin.app == mk.info().app and pin.units or {}) do
      units[unit] = false
    end
  end
  for _, group in pairs(by_name) do
    local needs_guard = (not group.labels or has_labels.is_set) and may_touch(group)
    for _, unit in ipairs(group.units) do
      units[unit] = needs_guard
    end
  end
  return units
end

local function update_host(kind)
  if kind.has_units then
    guards.update(list_managed_units)
  end
  rollout.restore()
end

local function find_stray_unit(group, states)
  for i, state in ipairs(states) do
    if systemd.is_running(state) then
      return group.units[i]
    end
  end
end

-- Returns the reason why the units cannot be managed, or nil.
local function observe_units(group)
  local was_held = group.singleton:held()
    or group.is_detached and not group.is_evicting
    or parts.find_locked_unit(group)
    or group.obstacle and parts.find_unmanaged_owner(group)
  local states, err = systemd.observe(group)
  group.observe_error = err
  if not states and not group.states then
    return err
  end
  if states then
    local is_held = was_held or group.singleton:held() or parts.find_locked_unit(group)
    group.states, group.stray_unit = states, not is_held and find_stray_unit(group, states) or nil
  end
  local reason = check.find_unit_error(group, group.states)
  if reason then
    rollout.reject(group, reason)
  end
  return reason
end

-- Maintains group.obstacle. These steps are not part of the singleton's health check, because they can exceed
-- its timeout without being a failure: a leftover unit stops slowly, or systemd reloads its configuration.
local function watch_host(group)
  if group.kind.has_units then
    maintenance.load(group)
  end
  if group.user and group.labels then
    has_labels:wait()
  end
  rollout.admit(group, may_touch(group))
  local is_prepared = false
  while not is_prepared or group.user do
    local reason
    update_host(group.kind)
    if may_touch(group) then
      if not is_prepared then
        is_prepared, reason = check.prepare(group)
      end
      local unit_error = group.user and observe_units(group)
      reason = reason or unit_error
    else
      reason = "the nodes or labels setting excludes the node"
      group.stray_unit, group.observe_error = nil, nil
    end
    group.obstacle = reason
    group.inspected:set()
    mk.task.sleep((reason or group.stray_unit) and RETRY_MS or OBSERVE_MS)
    local held = not (reason or group.observe_error or guards.error) and group.singleton:held()
    if held and group.user and held.lease:wait_end(HOLDER_OBSERVE_MS - OBSERVE_MS) then
      -- Until the cleanup has finished, a surviving unit appears to be still in use.
      while mk.unstable.lease.phase(held.lease) ~= "released" do
        mk.task.sleep(RELEASE_POLL_MS)
      end
    end
  end
end

-- ---- starting and stopping -----------------------------------------------------------------------

local function obey_orders(name)
  if by_name[name] then
    orders.update_idle(by_name[name])
  end
end

local function choose_renew_ms(group, ttl_ms)
  if group.is_exclusive and not group.kind.has_units then
    return VIP_RENEW_MS
  end
  return math.min(RENEW_MS, ttl_ms // 3)
end

-- Returns the TTL and the grace period of the group's singleton.
local function choose_timing(group)
  if not group.is_exclusive then
    return group.ttl_ms or NONEXCLUSIVE_TTL_MS, NONEXCLUSIVE_GRACE_MS
  end
  if not group.kind.has_units then
    return group.ttl_ms or VIP_TTL_MS, 0
  end
  local grace_ms = group.user and group.stop_ms + systemd.KILL_MS or 0
  local default = mk.unstable.lease.defaults.fit {
    renew_ms = RENEW_MS,
    grace_ms = math.min(grace_ms, EXPIRY_GRACE_MS),
    cleanup_ms = holder.cleanup_ms(group),
  }
  return group.ttl_ms or default.ttl_ms, grace_ms
end

--- Makes this node a candidate for a group. `group` has the settings of bundled:service, and becomes a
--- service.Group.
function groups.start(kind, title, group)
  group.kind, group.title, group.units, group.prefer =
    kind, title, group.units or {}, group.prefer or {}
  group.user = #group.units > 0 and systemd.USER or nil
  group.inspected, group.is_exclusive = mk.task.event(), group.exclusive ~= false
  group.start_ms, group.warmup_ms = group.start_ms or START_MS, group.start_ms or WARMUP_MS
  group.created_ms, group.version = mk.time.now_ms(), mk.info().app_version
  local addresses = {}
  for i, entry in ipairs(group.addresses or {}) do
    addresses[i] = address.parse(entry.address)
    addresses[i].interface, addresses[i].user, addresses[i].expires_ms =
      entry.interface, group.user, 0
    addresses[i].is_contested = mk.task.event() -- set to have the holder announce the address again
  end
  group.addresses = addresses
  local ttl_ms, grace_ms = choose_timing(group)
  group.singleton = mk.singleton(kind.name .. "/" .. group.name, function(held)
    holder.run(group, held)
  end, {
    prepare = function()
      group.inspected:wait()
    end,
    check = function()
      return check.node(group)
    end,
    interval_ms = group.interval_ms,
    rise = group.rise,
    fall = group.fall,
    prefer = group.prefer,
    nodes = group.nodes,
    labels = group.labels,
    user = group.user,
    ttl_ms = ttl_ms,
    renew_ms = choose_renew_ms(group, ttl_ms),
    exclusive = group.is_exclusive,
    grace_ms = grace_ms,
    expiry_grace_ms = EXPIRY_GRACE_MS,
    start_ms = group.user and group.stop_ms + group.start_ms, -- A start first waits for leftovers to stop.
  })
  mk.unstable.singleton.describe(
    group.singleton,
    title,
    group.user and "Repair the unit or the interface, or exclude this node with the nodes setting"
      or "Repair the service or the interface; under systemd, install conf/systemd/vip.conf"
  )
  group.watcher = mk.task.spawn_daemon(function()
    mk.task.spawn(watch_host, group)
    if not kind.has_units then
      return
    end
    group.inspected:wait()
    orders.loaded:wait()
    guards.update(list_managed_units)
    maintenance.watch(group)
  end)
  by_name[group.name] = group
  obey_orders(group.name)
  monitor.add(group)
  if group.user then
    kind.quorum_guard:allow(group.stop_ms + systemd.KILL_MS)
  end
  return group
end

--- Applies new placement settings to a group that this node holds and may keep. Returns false otherwise.
function groups.place(group, placement)
  if not mk.unstable.singleton.place(group.singleton, placement) then
    return false
  end
  group.nodes, group.labels, group.prefer =
    placement.nodes, placement.labels, placement.prefer or {}
  return true
end

--- Withdraws this node as a candidate, and waits until the group has stopped on it.
function groups.stop(group, is_removed)
  group.watcher:cancel()
  group.singleton:stop { will_restart = not is_removed }
  monitor.remove(group)
  group.is_stopped = true
  if not is_removed then
    return
  end
  by_name[group.name] = nil
  update_host(group.kind)
end

local function suspend_units()
  for _, name in ipairs(mk.unstable.sorted_keys(by_name)) do
    if by_name[name].user and not by_name[name].is_detached then
      holder.interrupt(by_name[name])
    end
  end
end

-- The guards outlast a shutdown and a restart of the app, but not its removal or replacement.
local function release_parts(kind)
  if mk.unstable.job.is_witness() then
    return
  end
  for _, name in ipairs(mk.unstable.sorted_keys(by_name)) do
    by_name[name].watcher:cancel()
    by_name[name] = nil
  end
  update_host(kind)
end

--- Starts the tasks that all groups of a kind share. Must be called by the main chunk.
function groups.open(kind)
  if kind.has_units then
    orders.watch(obey_orders)
    mk.on_drain(orders.list_drain_reasons)
    kind.quorum_guard = mk.unstable.job.quorum_guard(suspend_units)
  end
  mk.on_remove(function()
    release_parts(kind)
  end)
  rollout.listen(by_name)
  mk.unstable.job.watch_nodes(function()
    has_labels:set()
  end)
  parts.listen(function(name)
    return by_name[name]
  end)
  if not kind.has_units then
    nonexclusive.listen(function(name)
      return by_name[name]
    end)
  end
  monitor.start()
  mk.task.spawn_daemon(interface.monitor_links)
end

return groups
