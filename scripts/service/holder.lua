-- Runs a *group*, a set of virtual IP addresses and systemd units, on the node that holds its
-- singleton:
--
--   lock the parts -> register the cleanup -> add the addresses -> start the units -> monitor them
--
-- A failure of any step releases the singleton, so that another node takes over. Three mechanisms
-- stop a group, and each covers a failure of the previous one:
--
--   1. The node stops the units while it keeps renewing the lease, for up to stop_ms.
--   2. Cleanup commands stop the units and remove the addresses, even if the node is killed or
--      stopped.
--   3. Each part has a lifetime that ends before the lease does. The kernel enforces it for an
--      address, and systemd for the units, so it does not depend on any process of moonkeeper.
--
-- The units get their lifetime from the lease unit (service.systemd). An address with
-- `exclusive = false` may be on two hosts at once, so it has no cleanup command, and its lifetime
-- does not depend on the lease.
--
-- service.group describes groups and their parts. A *tenure* is one period as the holder, and
-- `held` is its mk.Holder. service.phases lists the values of group.phase and their transitions.
--
-- For a move, a drain or a return to a preferred node, the units stop before the tenure ends. If
-- that fails, the phase returns to "starting", and the holder keeps trying to start them instead of
-- giving up. For a restart, a deployment or a shutdown, the tenure ends in any case. If a mount
-- remains, the node *keeps* the singleton, and its next tenure continues in the same way.
--
-- service.lifetimes implements the third mechanism, and service.inspection monitors the units.
-- service.maintenance describes the steps by which the holder leaves a group unmanaged, and takes
-- it back.
--
-- The entry point is holder.run(), at the end of the file.
local mk = require "moonkeeper"
local inspection = require "service.inspection"
local interface = require "service.interface"
local lifetimes = require "service.lifetimes"
local maintenance = require "service.maintenance"
local monitor = require "service.monitor"
local nonexclusive = require "service.nonexclusive"
local orders = require "service.orders"
local parts = require "service.parts"
local phases = require "service.phases"
local rollout = require "service.rollout"
local systemd = require "service.systemd"
local tenure = require "service.tenure"

local REMOVAL_MS = 500 -- time to remove all addresses
local REMOVAL_MIN_MS = 100 -- least time to remove each of them
local RESUME_POLL_MS = 200
local RESTART_RETRY_MS = 5000 -- pause between attempts to start the units after a failed stop

local KEEP_LEASE <const> = true -- value for the argument `keeps_lease` of systemd.stop()

local holder = {}

-- ---- units --------------------------------------------------------------------------------------

-- Returns a true value, or false or nil and a message. If systemctl has recently failed to answer,
-- a short query comes first, because a stop that hangs would take all of stop_ms.
local function stop_gracefully(group, keeps_lease)
  if group.is_unresponsive and systemd.are_all_active(group) == nil then
    return false, "systemctl does not respond"
  end
  return systemd.stop(group, group.stop_ms, keeps_lease)
end

-- Stops the units, and kills them if that fails. Returns why they had to be killed, or nil.
local function stop_or_kill(group, keeps_lease)
  local stopped, reason = stop_gracefully(group, keeps_lease)
  if stopped then
    return nil
  end
  mk.log.warn("service: killing the units", { service = group.name, reason = reason })
  systemd.kill(group, group.states)
  return reason
end

-- Stops the units at the end of a tenure, and sets group.may_be_mounted if that fails. It runs
-- after the holder's other tasks have been canceled, so it keeps the parts alive itself. If it
-- cannot, their lifetimes end the stop early.
local function stop_units(group, held)
  if group.phase == "unmanaged" then
    return
  end
  phases.set(group, "stopping")
  -- Without the lease, the cleanup command and the lease unit stop the units.
  if not held:is_valid() then
    return
  end
  -- Without the lease unit, nothing would end a slow stop in time.
  if not group.timer then
    return systemd.kill(group, group.states)
  end
  local address_keeper = mk.task.spawn(lifetimes.keep_addresses, group, held)
  local unit_keeper = mk.task.spawn(lifetimes.keep_units, group, held)
  local stop_error = stop_or_kill(group)
  group.may_be_mounted = stop_error ~= nil
  address_keeper:cancel()
  unit_keeper:cancel()
end

-- Runs at the end of a tenure. Keeps the group on this host if another one would mount a file
-- system that this one has failed to unmount.
local function keep_if_mounted(group)
  local mounts = mk.unstable.singleton.keep(group.singleton, function()
    return systemd.list_remaining_mounts(group)
  end)
  if not mounts then
    return
  end
  -- The cleanup command would fail until the lease expires, and delay the next start for that long,
  -- so it is normally disabled. If the version is being rolled back, however, this host cannot
  -- refuse to give up the mount. The command then remains, unless the group had already been kept
  -- when this tenure began.
  if group.was_kept or not rollout.is_rejected(group.version) then
    systemd.skip_cleanup(group)
  end
  mk.history.record(
    "unmount_failed",
    ("%s stays on this host, because %s has not stopped"):format(group.title, mounts[#mounts]),
    { severity = "warning" }
  )
end

local function start_units(group)
  for _, unit in ipairs(group.units) do
    local started, reason = systemd.start(unit)
    if not started then
      return false, reason
    end
  end
  return true
end

-- ---- the singleton's function -------------------------------------------------------------------

-- Adds the addresses, and keeps them alive until the calling task ends.
local function start_addresses(group, held)
  for _, vip in ipairs(group.addresses) do
    vip.expires_ms = 0
    vip.announcer = nil
    vip.announce_error = nil
  end
  local assigned = mk.task.event()
  mk.task.spawn(lifetimes.keep_addresses, group, held, assigned)
  assigned:wait()
end

-- Starts the lease unit and keeps it alive. The units are stopped when the calling task ends.
local function start_lease_unit(group, held)
  -- After a failed stop, the lease unit of the previous tenure can remain.
  if group.may_be_mounted then
    tenure.check_step(group, systemd.discard_lease(group))
  end
  local pid =
    tenure.check_step(group, systemd.start_lease(group, math.max(1, lifetimes.usable_ms(held))))
  group.timer = { pid = pid, expires_ms = 0, delay_ms = 0 }
  group.is_unresponsive = false
  -- The scope shields the tasks of the stop from any further cancellation.
  mk.task.defer(function()
    mk.task.scope(stop_units, group, held)
  end)
  local extended = mk.task.event()
  mk.task.spawn(lifetimes.keep_units, group, held, extended)
  extended:wait()
end

-- Starts the units, sets the event `started`, and monitors them. Returns why they have failed.
local function run_units(group, started)
  local deadline_ms = mk.time.now_ms() + group.start_ms
  local have_started, reason = mk.task.with_timeout(group.start_ms, start_units, group)
  if have_started == nil then -- start_units() reports its own failure as false.
    return ("the units did not start within %d ms"):format(group.start_ms)
  elseif not have_started then
    return reason
  end
  mk.log.info("service: units started", { service = group.name })
  started:set()
  return inspection.watch(group, deadline_ms)
end

-- Runs the units after a failed stop. Until they have stayed up, which clears group.failed_stop, a
-- failure must not end the tenure: another host would start the unit that this one could not stop.
local function restart_units(group, started)
  started:set() -- An order for maintenance must not wait for a start that may never succeed.
  while true do
    inspection.give_up_if_expired(group)
    local is_permitted, reason = systemd.restore_permits(group)
    if is_permitted then
      reason = run_units(group, started)
    end
    if not group.failed_stop then -- The units have stayed up, so this is an ordinary failure.
      tenure.give_up(group, reason)
    end
    group.failed_stop.start_error = reason
    rollout.reject_if_new(group, reason) -- The singleton does not fail, so it cannot end the trial.
    phases.set(group, "starting")
    group.singleton:set_starting(true, reason)
    mk.task.sleep(RESTART_RETRY_MS)
  end
end

-- If the previous tenure has failed to stop the units, and they have not stopped since, makes this
-- one continue as after a failed stop of its own.
local function inherit_failed_stop(group)
  if not group.may_be_mounted then
    return
  end
  local have_stopped, reason = systemd.check_stopped(group)
  if not have_stopped then
    group.failed_stop = { reason = reason }
  end
  group.may_be_mounted = false
end

-- Runs the units, and stops them for a move, a drain or a return to a preferred node.
local function supervise_units(group, started)
  inherit_failed_stop(group)
  local runner = mk.task.spawn(function()
    if group.failed_stop then
      return restart_units(group, started)
    end
    tenure.give_up(group, run_units(group, started))
  end)
  -- The function runs before each handover. If it returns nil and a reason, this node remains the
  -- holder.
  mk.unstable.singleton.guard_handovers(group.singleton, function()
    runner:cancel "the service is moving" -- The runner would mistake the stop for a failure.
    runner:wait()
    local stop_error = stop_or_kill(group, KEEP_LEASE)
    local have_stopped, reason = systemd.check_stopped(group)
    if have_stopped then
      return true
    end
    group.failed_stop = { reason = reason }
    phases.set(group, "starting")
    group.singleton:set_starting(true)
    runner = mk.task.spawn(restart_units, group, started)
    if stop_error then
      reason = ("%s (%s)"):format(reason, stop_error)
    end
    return nil, ("its stop has failed on %s: %s"):format(mk.info().id, reason)
  end)
end

-- Starts the parts or adopts the parts that are running. Returns when an operator has ordered
-- maintenance, and service.maintenance has marked the group so that no cleanup stops them.
local function run_managed(group, held)
  mk.unstable.task.set_urgent()
  group.singleton:set_starting(true)
  phases.set(group, "starting")
  group.is_adopted = group.may_be_detached
  mk.task.defer(function()
    group.failed_stop = nil
  end)
  start_addresses(group, held)
  if group.has_units then
    mk.task.spawn(lifetimes.restore_addresses, group, held)
    start_lease_unit(group, held)
  end
  -- From here on, a failure can move the group.
  tenure.check_step(group, maintenance.unpin(group, held))
  if group.has_units then
    local started = mk.task.event()
    mk.task.spawn(supervise_units, group, started)
    started:wait()
  else
    group.singleton:set_starting(false)
    phases.set(group, "running")
  end
  maintenance.wait_until_marked(group, held)
  -- stop_units() runs when this function returns, and spares such a group.
  phases.set(group, "unmanaged")
  mk.unstable.task.cancel_children "the group is unmanaged"
end

-- Leaves the parts to themselves. Returns when the order for maintenance has been withdrawn.
local function run_unmanaged(group, held)
  phases.set(group, "unmanaged")
  tenure.check_step(group, maintenance.detach(group, held))
  group.singleton:set_starting(false)
  orders.wait(function()
    return not orders.is_unmanaged(group)
  end)
end

-- Returns the timeout of the cleanup command for one address. The addresses share REMOVAL_MS.
local function removal_timeout_ms(group)
  return math.max(REMOVAL_MIN_MS, REMOVAL_MS // #group.addresses)
end

--- Returns the sum of the timeouts of the cleanup commands that run() registers for an exclusive
--- group.
function holder.cleanup_ms(group)
  local total_ms = group.has_units and systemd.CLEANUP_MS or 0
  if #group.addresses > 0 then
    total_ms = total_ms + #group.addresses * removal_timeout_ms(group)
  end
  return total_ms
end

--- Stops the group gracefully if it runs on this node, which then takes the singleton again.
function holder.interrupt(group)
  local held = group.tenure
  if held and held:is_valid() and mk.unstable.lease.phase(held.lease) == "active" then
    -- The node competes again at once, and names itself as the successor.
    local pause_ms <const> = 0
    group.singleton:resign(pause_ms, mk.info().id)
  end
end

-- Cleanup commands run in reverse order, so the addresses are removed after the units have stopped.
local function register_cleanup(group, held)
  if group.is_exclusive then
    for _, vip in ipairs(group.addresses) do
      interface.defer_removal(vip, removal_timeout_ms(group))
    end
  else
    nonexclusive.defer_removal(group, held)
  end
  if group.has_units then
    systemd.defer_stop(group)
  end
end

-- Waits until the orders of the operator are known, and the group may start.
local function wait_until_startable(group)
  if group.kind.has_units then
    orders.loaded:wait()
  end
  -- Units must not start if the nodes that are shutting down are about to end the quorum. The lease
  -- could not be renewed then, and systemd would kill the units.
  while group.has_units and group.kind.quorum_guard:is_suspended() do
    mk.task.sleep(RESUME_POLL_MS)
  end
end

-- Alternates between managing the group and leaving it unmanaged. Does not return.
local function follow_orders(group, held)
  -- A group that was already unmanaged stays so. If its pin is incomplete, however, the cleanup of
  -- the previous tenure may have stopped the parts, so they are started first.
  local pin = orders.get_pin(group)
  if pin and pin.is_complete and orders.is_unmanaged(group) then
    tenure.check_step(group, maintenance.mark(group))
    run_unmanaged(group, held)
  end
  while true do
    mk.task.scope(run_managed, group, held)
    run_unmanaged(group, held)
  end
end

--- Starts the group and keeps it running for one tenure.
function holder.run(group, held)
  mk.unstable.task.set_urgent()
  group.singleton:set_starting(true)
  phases.set(group, "starting")
  monitor.track_lease(group, held.lease)
  group.was_kept = group.has_units and parts.is_kept(group)
  group.may_be_mounted = group.was_kept
  -- This runs after stop_units(), which sets may_be_mounted if the units fail to stop in this
  -- tenure.
  mk.task.defer(function()
    if group.may_be_mounted then
      mk.task.scope(keep_if_mounted, group)
    end
  end)
  wait_until_startable(group)
  group.tenure = held
  local is_locked = parts.lock(group, held, function()
    phases.set(group, "waiting")
  end)
  if not is_locked and group.may_be_mounted then
    -- Unlike a release, a restart lets this node keep the group again.
    return holder.interrupt(group)
  elseif not is_locked then
    return held:release()
  end
  phases.set(group, "starting")
  if group.has_units then
    parts.wait_for_leftovers(group) -- Other hosts may still be stopping their copies of the units.
  end
  rollout.wait_if_rejected(group) -- A version that is being rolled back must start nothing.
  register_cleanup(group, held)
  follow_orders(group, held)
end

return holder
