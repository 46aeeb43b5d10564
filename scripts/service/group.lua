-- A group: addresses and systemd units that run together on one node, as one singleton. This module
-- connects the singleton to service.check and service.holder, and watches the group's parts on
-- every node.
--
-- The *parts* of a group are its addresses and units. A *leftover* is a part that is active on a
-- host that does not hold the group, as after a crash. A node is eligible only after it has stopped
-- its leftovers.
--
-- Other terms:
--
--   kind        The script that uses this module: bundled:service, or bundled:vip, whose groups are
--               single addresses. kind.has_units tells them apart, whereas group.has_units
--               describes one group.
--   lifetime    The time after which the kernel or systemd ends a part unless the holder extends
--               it.
--   placement   The settings `nodes`, `labels` and `prefer`, which select the hosts for a group.
--
-- For guards, see service.guards. For orders, pins, and unmanaged or detached groups, see
-- service.maintenance. For tenures and kept groups, see service.holder.
--
-- A script calls groups.open() once, and then groups.start(), place() and stop() as its settings
-- change. Each group has a singleton, which runs holder.run() on one node, and a task,
-- watch_group(), on every node.
local mk = require "moonkeeper"
local address = require "service.address"
local carrier = require "service.carrier"
local check = require "service.check"
local guards = require "service.guards"
local holder = require "service.holder"
local interface = require "service.interface"
local maintenance = require "service.maintenance"
local monitor = require "service.monitor"
local nonexclusive = require "service.nonexclusive"
local orders = require "service.orders"
local parts = require "service.parts"
local rollout = require "service.rollout"
local systemd = require "service.systemd"

-- An address alone is cheap to move, so bundled:vip ignores the node's stall_tolerance_ms.
local VIP_TTL_MS = mk.lease.scale(5000)
local NONEXCLUSIVE_TTL_MS = 1500
local NONEXCLUSIVE_GRACE_MS = 2000 -- time to remove the address
-- Time for the units to start, and then for the check to pass. The setting start_ms replaces both.
local START_MS = 90000
local WARMUP_MS = 10000
local RENEWALS_PER_TTL_MIN = 3
local RENEW_MS = 500
-- The address of bundled:vip lasts for about 2.8 s after a renewal. That must cover this interval,
-- an outage of 2 s, and the reconnection and election that follow it.
local VIP_RENEW_MS = 250
local EXPIRY_GRACE_MS = 500 -- A longer period would make the units stop during an election.
local KEEP_MS = 3000 -- time to keep the singleton after a failed unmount
local RETRY_MS = 1000
local OBSERVE_MS = 10000
local HOLDER_OBSERVE_MS = 60000 -- service.inspection monitors the units there.
local RELEASE_POLL_MS = 100
local NEEDS_GUARD <const> = true
-- The unit keeps the guard that it may have, but does not get one.
local KEEPS_GUARD <const> = false
local ANY_UNIT = "*"

---@class service.Kind How a script names its groups.
---@field name string Prefix of singletons and log messages.
---@field has_units boolean? Whether a group can have units.
---@field quorum_guard mk.QuorumGuard? Set by groups.open() if it can.

---@class service.Vip An address of a group.
---@field ip string Canonical form, without the prefix length.
---@field cidr string
---@field is_ipv6 boolean
---@field interface string
---@field user string? The account that configures it, chosen by service.check; nil for the node's own.
---@field static_cidr string? Set by service.parts if the host had the address without a lifetime.
---@field expires_ms number End of its lifetime on this host; 0 until the holder has added it.
---@field announcer mk.Task? Announces the address to the neighbors.
---@field announce_error string? Why the latest announcement has failed.
---@field is_contested mk.TaskEvent Set to have the holder announce the address again.

--- A group has the settings in scripts/service.md and the following fields. All modules read them,
--- but each field is written by only one. This module writes the first ones.
---@class service.Group
---@field kind service.Kind
---@field title string Name of the group in messages.
---@field singleton mk.Singleton
---@field addresses service.Vip[]
---@field has_units boolean
---@field user string? The account that manages the units; nil if the group has none.
---@field is_exclusive boolean False only for a single address; see service.nonexclusive.
---@field warmup_ms integer Time for the check to pass once the units are active; see service.warmup.
---@field created_ms number When this node created the group.
---@field watcher mk.Task Watches the parts on this host.
---@field inspected mk.TaskEvent Set when this node has tried to stop its leftovers, or is excluded.
---@field obstacle string? Why this node cannot hold the group, apart from the periodic checks.
---@field states service.UnitState[]? The latest observation of the units.
---@field observe_error string? Why the latest attempt to observe the units has failed.
---@field stray_unit string? A unit that is running although this node does not hold the group.
---@field is_stopped boolean? Whether this node has withdrawn, and the group has stopped on it.
--- Written by service.holder, together with its helpers service.lifetimes and service.inspection:
---@field phase string? See service.phases. It is meaningful only while the singleton is held.
---@field tenure mk.Holder? The latest tenure in which the group began to start.
---@field timer service.Timer? nil if the lease unit has ended.
---@field is_unresponsive boolean? Whether the holder's latest attempt to observe the units has failed.
---@field last_active table? When the holder last found all units active: { stamp, at_ms }.
---@field is_adopted boolean? Whether the holder has taken over detached parts, whose check has yet to pass.
---@field failed_stop table? From a failed stop until the units have stayed up again: { reason, start_error }.
---@field was_kept boolean? Whether the node had kept the group when the latest tenure began.
---@field may_be_mounted boolean? Whether a stop has failed, in this tenure or before the node kept the group.
--- Written by service.carrier:
---@field carrier_loss service.CarrierLoss? Set while an interface has no carrier.
---@field carrier_loss_ended mk.TaskEvent The holder clears it when it restores the addresses.
--- Written by service.maintenance:
---@field may_be_detached boolean? Whether the parts may be running on this host without lifetimes.
---@field is_evicting boolean? Whether such parts are being stopped.
---@field eviction_error string? Why the latest attempt to stop them has failed.
---@field is_unreadable boolean? Whether may_be_detached is unknown, because reading its file keeps failing.
--- Written by service.rollout:
---@field version integer? The deployed version that has created the group.
---@field is_valid boolean? Whether this host has no objection to that version.
--- Written by service.monitor:
---@field last_held table? The latest lease and when it was last seen to be held: { lease, at_ms }.
--- Written by service.nonexclusive:
---@field withdrawal mk.Task? Removes the address after the end of its lease.

local groups = {}

-- A group that is being restarted stays here, so that its units keep their guards.
local by_name = {}
local has_labels = mk.task.event() -- set when the labels of the nodes are known

-- ---- watching the host --------------------------------------------------------------------------

-- Returns true if this node may stop and guard the group's parts. On a host that the placement
-- excludes, units of the same names may serve another purpose.
local function may_touch(group)
  return not group.has_units
    or mk.unstable.job.allows { nodes = group.nodes, labels = group.labels }
end

local function is_placement_known(group)
  return not group.labels or has_labels.is_set
end

-- Returns the table for guards.update(), which maps units to NEEDS_GUARD or KEEPS_GUARD. The guards
-- of all other units are removed.
local function list_managed_units()
  local units = {}
  -- An unmanaged unit keeps its guard even if it is no longer configured. Until the pins, which
  -- list the unmanaged units, are known, that could be any unit.
  if not orders.loaded.is_set then
    units[ANY_UNIT] = KEEPS_GUARD
  end
  for _, pin in pairs(orders.list_pins()) do
    if pin.app == mk.info().app then
      for _, unit in ipairs(pin.units or {}) do
        units[unit] = KEEPS_GUARD
      end
    end
  end
  for _, group in pairs(by_name) do
    -- A host that has been excluded keeps its guards, because its units may be enabled at boot.
    local needs_guard = is_placement_known(group) and may_touch(group)
    for _, unit in ipairs(group.units) do
      units[unit] = needs_guard and NEEDS_GUARD or KEEPS_GUARD
    end
  end
  return units
end

-- Brings the guards up to date, and restarts any parts that a rejected deployment has stopped.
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

-- Returns a true value if this node holds the units, possibly for another group, or they are
-- unmanaged here.
local function may_units_run_here(group)
  if group.singleton:held() then
    return true
  end
  if group.may_be_detached and not group.is_evicting then
    return true
  end
  if parts.find_locked_unit(group) then
    return true
  end
  return group.obstacle and parts.find_unmanaged_owner(group)
end

-- Updates group.states, observe_error and stray_unit. Returns the reason why the units cannot be
-- managed, or nil. If they are installed in an unsuitable way, also rejects the version on trial.
local function inspect_units(group)
  local could_run_before = may_units_run_here(group)
  local states, err = systemd.observe(group)
  group.observe_error = err
  -- After the first success, the previous states are used instead.
  if not states and not group.states then
    return err
  end
  if states then
    -- A tenure can begin or end during the observation, so both ends of it count.
    local may_run = could_run_before or group.singleton:held() or parts.find_locked_unit(group)
    group.states = states
    if may_run then
      group.stray_unit = nil
    else
      group.stray_unit = find_stray_unit(group, states)
    end
  end
  local reason = check.find_unit_error(group, group.states)
  if reason then
    rollout.reject(group, reason)
  end
  return reason
end

-- A host with a problem is inspected often. A healthy holder is inspected rarely, and when its
-- tenure ends. Its wait has two parts, which add up to HOLDER_OBSERVE_MS.
local function wait_for_next_inspection(group)
  if group.obstacle or group.stray_unit then
    mk.task.sleep(RETRY_MS)
  else
    mk.task.sleep(OBSERVE_MS)
  end
  if group.obstacle or group.observe_error or guards.error then
    return
  end
  local held = group.singleton:held()
  if not held or not group.has_units then
    return
  end
  if held.lease:wait_end(HOLDER_OBSERVE_MS - OBSERVE_MS) then
    -- Until the cleanup has finished, a surviving unit appears to be still in use.
    while mk.unstable.lease.phase(held.lease) ~= "released" do
      mk.task.sleep(RELEASE_POLL_MS)
    end
  end
end

-- Maintains group.obstacle. These steps are not part of the singleton's health check, because they
-- can exceed its timeout without being a failure: a leftover unit stops slowly, or systemd reloads
-- its configuration.
local function watch_host(group)
  if group.kind.has_units then
    maintenance.load(group) -- sets group.may_be_detached
  end
  if group.has_units and group.labels then
    has_labels:wait()
  end
  -- Waits until a new version has been validated, because check.prepare() below stops the
  -- leftovers.
  rollout.admit(group, may_touch(group))
  local is_prepared = false
  -- Addresses need no further inspection once the host is prepared, but units are observed forever.
  while not is_prepared or group.has_units do
    local reason
    update_host(group.kind)
    if may_touch(group) then
      if not is_prepared then
        is_prepared, reason = check.prepare(group)
      end
      if group.has_units then
        local unit_error = inspect_units(group)
        reason = reason or unit_error
      end
    else
      reason = "the nodes or labels setting excludes the node"
      group.stray_unit = nil
      group.observe_error = nil
    end
    group.obstacle = reason
    group.inspected:set()
    wait_for_next_inspection(group)
  end
end

-- Runs on every node until the group is stopped. Only bundled:service has kept groups and
-- maintenance.
local function watch_group(group)
  mk.task.spawn(watch_host, group)
  if not group.kind.has_units then
    return
  end
  group.inspected:wait()
  mk.task.spawn(rollout.watch_kept, group)
  orders.loaded:wait()
  -- Obsolete guards can be removed only now that the pins are known.
  guards.update(list_managed_units)
  maintenance.watch(group)
end

-- ---- starting and stopping ----------------------------------------------------------------------

-- Tells the singleton of a group whether it needs a holder, which an unmanaged group does not.
local function update_idle(name)
  if by_name[name] then
    orders.update_idle(by_name[name])
  end
end

local function choose_renew_ms(group, ttl_ms)
  if group.is_exclusive and not group.kind.has_units then
    return VIP_RENEW_MS
  end
  return math.min(RENEW_MS, ttl_ms // RENEWALS_PER_TTL_MIN)
end

-- Returns the time that the holder has to stop.
local function choose_grace_ms(group)
  if not group.is_exclusive then
    return NONEXCLUSIVE_GRACE_MS
  end
  if group.has_units then
    return group.stop_ms + systemd.KILL_MS + KEEP_MS
  end
  return 0
end

local function choose_ttl_ms(group, grace_ms)
  if group.ttl_ms then
    return group.ttl_ms
  end
  if not group.kind.has_units and not group.stall_tolerance_ms then
    return group.is_exclusive and VIP_TTL_MS or NONEXCLUSIVE_TTL_MS
  end
  -- The shortest TTL with which the group survives a stall of stall_tolerance_ms: about 19 s by
  -- default.
  local default = mk.unstable.lease.defaults.fit {
    renew_ms = RENEW_MS,
    grace_ms = math.min(grace_ms, EXPIRY_GRACE_MS),
    cleanup_ms = holder.cleanup_ms(group),
    tolerance_ms = group.stall_tolerance_ms,
  }
  return default.ttl_ms
end

---@return service.Vip
local function new_vip(entry, user)
  local vip = address.parse(entry.address)
  vip.interface = entry.interface
  vip.user = user
  vip.expires_ms = 0
  vip.is_contested = mk.task.event()
  return vip
end

-- Adds the defaults and the derived fields to the settings of a group.
local function complete_settings(group)
  group.units = group.units or {}
  group.prefer = group.prefer or {}
  group.has_units = #group.units > 0
  group.user = group.has_units and systemd.USER or nil
  group.is_exclusive = group.exclusive ~= false
  if group.start_ms then
    group.warmup_ms = group.start_ms
  else
    group.start_ms = START_MS
    group.warmup_ms = WARMUP_MS
  end
  local addresses = {}
  for i, entry in ipairs(group.addresses or {}) do
    addresses[i] = new_vip(entry, group.user)
  end
  group.addresses = addresses
end

local function start_singleton(group)
  local grace_ms = choose_grace_ms(group)
  local ttl_ms = choose_ttl_ms(group, grace_ms)
  local start_ms
  if group.has_units then
    start_ms = group.stop_ms + group.start_ms -- A start first waits for leftovers to stop.
  end
  group.singleton = mk.singleton(group.kind.name .. "/" .. group.name, function(held)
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
    start_ms = start_ms,
  })
end

-- Gives the singleton the texts for its health problems.
local function describe_singleton(group)
  local remedy = "Repair the service or the interface; under systemd, install conf/systemd/vip.conf"
  if group.host_check then
    remedy = "Repair what has failed on this host, or exclude this node with the nodes setting"
  elseif group.has_units then
    remedy = "Repair the unit or the interface, or exclude this node with the nodes setting"
  end
  mk.unstable.singleton.describe(group.singleton, group.title, remedy)
end

--- Makes this node a candidate for a group. `group` has the settings of bundled:service, and
--- becomes a service.Group.
function groups.start(kind, title, group)
  group.kind = kind
  group.title = title
  group.inspected = mk.task.event()
  group.carrier_loss_ended = mk.task.event()
  group.created_ms = mk.time.now_ms()
  rollout.record_version(group)
  complete_settings(group)
  start_singleton(group)
  describe_singleton(group)
  if group.has_units then
    mk.unstable.singleton.excuse_checks(group.singleton, function(held)
      return carrier.may_stay(group, held)
    end)
  end
  group.watcher = mk.task.spawn_daemon(watch_group, group)
  by_name[group.name] = group
  update_idle(group.name)
  monitor.add(group)
  if group.has_units then
    kind.quorum_guard:allow(group.singleton.grace_ms) -- the time that suspend_units() may need
  end
  return group
end

--- Applies new placement settings to a group that this node holds and may keep. Returns false
--- otherwise.
function groups.place(group, placement)
  if not mk.unstable.singleton.place(group.singleton, placement) then
    return false
  end
  group.nodes = placement.nodes
  group.labels = placement.labels
  group.prefer = placement.prefer or {}
  return true
end

--- Withdraws this node as a candidate, and waits until the group has stopped on it. `is_removed` is
--- false if the group will start again with new settings. Raises an error if those abandon a mount
--- that has not stopped; see rollout.validate_stop().
function groups.stop(group, is_removed)
  group.watcher:cancel()
  group.singleton:stop { will_restart = not is_removed }
  monitor.remove(group)
  group.is_stopped = true
  rollout.validate_stop(group)
  if not is_removed then
    return
  end
  by_name[group.name] = nil
  update_host(group.kind)
end

-- Stops the units gracefully. The quorum guard calls this before a shutdown of nodes ends the
-- quorum, after which systemd would kill them.
local function suspend_units()
  for _, name in ipairs(mk.unstable.sorted_keys(by_name)) do
    local group = by_name[name]
    if group.has_units and not group.may_be_detached then
      holder.interrupt(group)
    end
  end
end

-- Forgets all groups when the app is removed or replaced, which removes their guards. The guards
-- outlast a shutdown and a restart of the app.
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

local function find_group(name)
  return by_name[name]
end

--- Starts the tasks that all groups of a kind share. Must be called by the main chunk.
function groups.open(kind)
  if kind.has_units then
    orders.watch(update_idle)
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
  parts.listen(find_group)
  if kind.has_units then
    carrier.listen(find_group)
  else
    nonexclusive.listen(find_group)
  end
  monitor.start()
  mk.task.spawn_daemon(interface.monitor_links)
end

return groups
