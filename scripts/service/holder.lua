-- Runs a group on the node that holds its singleton:
--
--   lock the parts -> register the cleanup -> add the addresses -> start the units -> monitor them
--
-- A failure of any step releases the singleton, so that another node takes over. Three mechanisms stop a
-- group, and each covers a failure of the previous one:
--
--   1. The node stops the units while it keeps renewing the lease, for up to stop_ms.
--   2. Cleanup commands stop the units and remove the addresses, even if the node is killed or stopped.
--   3. Each part has a lifetime that ends before the lease does. The kernel enforces it for an address, and
--      systemd for the units, so it does not depend on any process of moonkeeper.
--
-- An address that is not exclusive has no cleanup command and a fixed lifetime; see service.nonexclusive.
local mk = require "moonkeeper"
local interface = require "service.interface"
local maintenance = require "service.maintenance"
local nonexclusive = require "service.nonexclusive"
local orders = require "service.orders"
local parts = require "service.parts"
local probe = require "service.probe"
local rollout = require "service.rollout"
local systemd = require "service.systemd"
local warmup = require "service.warmup"

-- A lifetime ends this long before the lease. The kernel removes an expired address up to 1.1 s late. systemd
-- is up to 250 ms late, and the units then have to exit and be unmounted.
local LATENESS_MS = 1200
-- A lifetime is extended for the last time when this much usable lease time remains.
local LAST_SECOND_MS = 1100
local NOTIFY_DELAY_MS = 300 -- part of LATENESS_MS that a slow command may use
local GAIN_MIN_MS = 750 -- An extension of the units' lifetime by less than this is not worth a request.
local REMOVAL_MS, REMOVAL_MIN_MS = 500, 100 -- time to remove all addresses; least time for each
local ANNOUNCE_MIN_MS, ANNOUNCE_MAX_MS = 1000, 60000
local NONEXCLUSIVE_ANNOUNCE_MAX_MS = 8000 -- A second holder can disappear without notice.
local RESUME_POLL_MS = 200
-- Longest time for which active units are assumed to stay active, with a check and without one.
local UNCHANGED_MS, UNCHECKED_MS = 10000, 3000

local holder = {}

-- Returns the result of a step if it has succeeded. Otherwise, gives up the group and does not return.
local function must(group, result, reason)
  if result then
    return result
  end
  if group.singleton:held() and group.phase ~= "stopping" then
    group.singleton:fail(reason)
  end
  mk.task.event():wait() -- until the task is canceled
end

-- ---- lifetimes -----------------------------------------------------------------------------------

local function usable_ms(held)
  return math.floor(held:remaining_ms()) - LATENESS_MS
end

-- Calls extend(group, held, fast) now and after each lease renewal, and sets `extended` after the first call.
-- The lifetime of an address is rounded down to whole seconds, so it can end before the usable lease time
-- does. If renewals stop, a final call covers most of the difference.
local function keep(extend, group, held, extended)
  mk.unstable.task.set_urgent() -- Like the renewal, the update must not wait for long computations.
  local fast = {
    extend_lease = systemd.new_extender(),
    assign = interface.new_assigner((group.addresses[1] or {}).user),
  }
  while held:is_valid() do
    local delay_ms = usable_ms(held) - LAST_SECOND_MS
    local final_ms = mk.time.now_ms() + delay_ms
    extend(group, held, fast)
    if extended then
      extended:set()
    end
    if group.is_exclusive then
      local wait_ms = delay_ms > 0 and math.max(0, final_ms - mk.time.now_ms()) or nil
      mk.unstable.lease.wait_renewal(held.lease, wait_ms)
    else
      nonexclusive.wait(group.addresses[1], held)
    end
  end
end

-- Repeats the announcement at increasing intervals, because neighboring hosts may miss an announcement.
local function announce(group, vip)
  local wait_ms = ANNOUNCE_MIN_MS
  while true do
    vip.is_contested:clear()
    vip.announce_error = select(2, interface.announce(vip))
    if vip.announce_error then
      wait_ms = ANNOUNCE_MIN_MS
    end
    if vip.is_contested:wait(wait_ms) then
      wait_ms = ANNOUNCE_MIN_MS
    else
      wait_ms = math.min(
        2 * wait_ms,
        group.is_exclusive and ANNOUNCE_MAX_MS or NONEXCLUSIVE_ANNOUNCE_MAX_MS
      )
    end
  end
end

local function extend_address(group, held, vip, fast)
  local now_ms = mk.time.now_ms()
  local seconds = (group.is_exclusive and usable_ms(held) or nonexclusive.LIFETIME_MS) // 1000
  if seconds <= 0 then
    return
  end
  if not fast then
    local assigned, reason, has_timed_out = interface.assign(vip, seconds)
    -- A stall of the host can cause a timeout, which does no harm while the address lasts.
    if has_timed_out and mk.time.now_ms() < vip.expires_ms then
      return extend_address(group, held, vip)
    end
    must(group, assigned, reason)
  elseif not fast.assign(vip, seconds) then
    return extend_address(group, held, vip) -- The attempt may have used up some of the lifetime.
  end
  if mk.time.now_ms() >= vip.expires_ms then -- The address was just added, or restored after it expired.
    if vip.announcer then
      vip.announcer:cancel()
    end
    vip.announcer = mk.task.spawn(announce, group, vip)
    mk.log.info(
      group.kind.name .. ": address assigned",
      { address = vip.cidr, interface = vip.interface }
    )
  end
  vip.expires_ms = now_ms + 1000 * seconds
end

local function extend_addresses(group, held, fast)
  for _, vip in ipairs(group.addresses) do
    extend_address(group, held, vip, fast)
  end
end

-- systemd measures the lifetime from the moment at which it gets the request. A request is expected to be as
-- late as the previous one. Returns false if it was much later, so that the timer is set too late.
local function reset_timer(group, timer, held, fast)
  local sent_ms, expected_ms = mk.time.now_ms(), timer.delay_ms
  local lifetime_ms = usable_ms(held) - math.max(0, expected_ms - NOTIFY_DELAY_MS)
  if not fast then
    must(group, systemd.extend_lease(timer.pid, math.max(1, lifetime_ms)))
  elseif not fast.extend_lease(timer.pid, math.max(1, lifetime_ms)) then
    return reset_timer(group, timer, held)
  end
  timer.expires_ms, timer.delay_ms = sent_ms + lifetime_ms, math.floor(mk.time.now_ms() - sent_ms)
  return timer.delay_ms <= math.max(NOTIFY_DELAY_MS, expected_ms + NOTIFY_DELAY_MS // 2)
end

local function extend_units(group, held, fast)
  local timer, lifetime_ms = group.timer, usable_ms(held)
  local is_last = lifetime_ms <= LAST_SECOND_MS + NOTIFY_DELAY_MS
  if not timer then
    return
  end
  if not is_last and mk.time.now_ms() + lifetime_ms - timer.expires_ms < GAIN_MIN_MS then
    return
  end
  if not reset_timer(group, timer, held, fast) then
    reset_timer(group, timer, held)
  end
end

-- ---- units ---------------------------------------------------------------------------------------

-- Runs after the holder's other tasks have been canceled, so it keeps the parts alive itself. If that fails,
-- their lifetimes end the stop early.
local function stop_units(group, held)
  if group.phase == "unmanaged" then
    return
  end
  group.phase = "stopping"
  if not held:is_valid() then
    return
  end
  -- Without the lease unit, nothing would end a slow stop in time.
  if not group.timer then
    return systemd.kill(group, group.states)
  end
  local keepers = {}
  for i, extend in ipairs { extend_addresses, extend_units } do
    keepers[i] = mk.task.spawn(keep, extend, group, held)
  end
  local stopped, reason = false, "systemctl does not respond"
  if not group.is_unresponsive or systemd.are_all_active(group) ~= nil then
    stopped, reason = systemd.stop(group, group.stop_ms)
  end
  if not stopped then
    mk.log.warn("service: killing the units", { service = group.name, reason = reason })
    systemd.kill(group, group.states)
  end
  for _, keeper in ipairs(keepers) do
    keeper:cancel()
  end
end

local function start_units(group)
  for _, unit in ipairs(group.units) do
    must(group, systemd.start(unit))
  end
  return true
end

-- A failure to observe the units says nothing about them. If systemd hangs, extend_units() fails. Gives up
-- at once if the lease unit has ended, because extend_units() may not notice that. The second result is true
-- if all units that are not active are being restarted on request.
local function find_failed_unit(group, is_suspect)
  local stamp, now_ms, last = systemd.get_change_stamp(), mk.time.now_ms(), group.last_active
  local limit_ms = group.check and UNCHANGED_MS or UNCHECKED_MS
  if last and last.stamp == stamp and now_ms - last.at_ms < limit_ms and not is_suspect then
    return
  end
  local are_active = systemd.are_all_active(group)
  group.last_active = are_active and stamp and { stamp = stamp, at_ms = now_ms }
  local states = are_active == false and systemd.observe(group)
  group.is_unresponsive = not are_active and not states
  if not states then
    return nil
  end
  if states.lease.MainPID ~= group.timer.pid then
    group.timer = nil
    must(group, nil, states.lease.Id .. " has expired or was stopped")
  end
  local change
  for i, state in ipairs(states) do
    if not systemd.is_active(state) then
      local text = ("%s is %s"):format(group.units[i], state.ActiveState)
      if state.ActiveState == "failed" and state.Result then
        text = ("%s (%s)"):format(text, state.Result)
      end
      if not systemd.is_changing(state) then
        return text
      end
      change = change or text
    end
  end
  return change, change ~= nil
end

-- Gives up after `fall` consecutive failures. Until the check has passed once, or the time is
-- ready_ms, only the states of the units count. A restart by an administrator or a package script has the
-- time limits of a stop and a start.
local function watch_units(group, ready_ms)
  local failures, restart_until_ms, extension_ms = 0, nil, nil
  while true do
    local next_ms = mk.time.now_ms() + group.interval_ms
    -- If systemctl hangs, a series of failed checks waits for it only once.
    local failed_unit, is_restart
    if failures == 0 or not group.is_unresponsive then
      failed_unit, is_restart = find_failed_unit(group)
    end
    local failure = failed_unit
    if not failure then
      local paused_ms
      failure, paused_ms = probe.find_failure(group)
      ready_ms = ready_ms + paused_ms
    end
    if failure and not failed_unit and not group.is_unresponsive then -- A restart may have just begun.
      failed_unit, is_restart = find_failed_unit(group, true)
    end
    if is_restart then
      restart_until_ms = restart_until_ms or mk.time.now_ms() + group.stop_ms + group.start_ms
      ready_ms = math.min(restart_until_ms, next_ms + group.warmup_ms)
      group.phase, failed_unit = "starting", nil
    end
    if failure and group.phase == "starting" then
      group.singleton:set_starting(true, failure)
      if not (extension_ms or failed_unit or is_restart) and mk.time.now_ms() >= ready_ms then
        extension_ms = warmup.extend(group)
        ready_ms = ready_ms + extension_ms
      end
    end
    if not failure then
      if group.phase ~= "running" then
        group.singleton:set_starting(false)
        warmup.finish(group, (extension_ms or 0) > 0)
        group.is_adopted = false
      end
      failures, restart_until_ms, extension_ms, group.phase = 0, nil, nil, "running"
    elseif failed_unit or group.phase == "running" or mk.time.now_ms() >= ready_ms then
      failures = failures + 1
      if not failed_unit and group.phase == "starting" then
        failure = failure .. " (raise start_ms if the service needs longer to warm up)"
      end
      must(group, failures < group.fall, failure)
    end
    ready_ms = ready_ms + probe.wait(next_ms)
  end
end

local function start_timer(group, held)
  local pid = must(group, systemd.start_lease(group, math.max(1, usable_ms(held))))
  group.timer, group.is_unresponsive = { pid = pid, expires_ms = 0, delay_ms = 0 }, false
  -- The scope shields the tasks of the stop from any further cancellation.
  mk.task.defer(function()
    mk.task.scope(stop_units, group, held)
  end)
  local extended = mk.task.event()
  mk.task.spawn(keep, extend_units, group, held, extended)
  extended:wait()
end

local function run_units(group)
  local ready_ms = mk.time.now_ms() + group.start_ms
  must(
    group,
    mk.task.with_timeout(group.start_ms, start_units, group),
    ("the units did not start within %d ms"):format(group.start_ms)
  )
  mk.log.info("service: units started", { service = group.name })
  mk.task.spawn(watch_units, group, math.min(ready_ms, mk.time.now_ms() + group.warmup_ms))
end

-- ---- the singleton's function --------------------------------------------------------------------

-- Starts the parts or adopts those that are running, and keeps them until the group has been marked.
local function run_managed(group, held)
  mk.unstable.task.set_urgent()
  group.singleton:set_starting(true)
  group.phase, group.is_adopted = "starting", group.is_detached
  for _, vip in ipairs(group.addresses) do
    vip.expires_ms, vip.announcer, vip.announce_error = 0, nil, nil
  end
  local assigned = mk.task.event()
  mk.task.spawn(keep, extend_addresses, group, held, assigned)
  assigned:wait()
  if group.user then
    start_timer(group, held)
  end
  must(group, maintenance.unpin(group, held)) -- From here on, a failure can move the group.
  if group.user then
    run_units(group)
  else
    group.singleton:set_starting(false)
    group.phase = "running"
  end
  maintenance.wait_until_marked(group, held)
  group.phase = "unmanaged"
  mk.unstable.task.cancel_children "the group is unmanaged"
end

local function run_unmanaged(group, held)
  group.phase = "unmanaged"
  must(group, maintenance.detach(group, held))
  group.singleton:set_starting(false)
  orders.wait(function()
    return not orders.is_unmanaged(group)
  end)
end

local function removal_timeout_ms(group)
  return math.max(REMOVAL_MIN_MS, REMOVAL_MS // #group.addresses)
end

--- Returns the sum of the timeouts of the cleanup commands that run() registers for an exclusive group.
function holder.cleanup_ms(group)
  local total_ms = group.user and systemd.CLEANUP_MS or 0
  if #group.addresses > 0 then
    total_ms = total_ms + #group.addresses * removal_timeout_ms(group)
  end
  return total_ms
end

--- Stops the group gracefully if it runs on this node, which then takes the singleton again.
function holder.interrupt(group)
  local held = group.running
  if held and held:is_valid() and mk.unstable.lease.phase(held.lease) == "active" then
    group.singleton:resign(0, mk.info().id)
  end
end

--- Starts the group and keeps it running. Sets group.phase, which is meaningful only while the singleton is
--- held, to "waiting", "starting", "running", "unmanaged" or "stopping".
function holder.run(group, held)
  mk.unstable.task.set_urgent()
  group.singleton:set_starting(true)
  group.phase, group.last_held = "starting", { lease = held.lease, at_ms = mk.time.now_ms() }
  if group.kind.has_units then
    orders.loaded:wait()
  end
  while group.user and group.kind.quorum_guard:is_suspended() do
    mk.task.sleep(RESUME_POLL_MS)
  end
  group.running = held
  if not parts.lock(group, held, function()
    group.phase = "waiting"
  end) then
    return held:release()
  end
  group.phase = "starting"
  if group.user then
    parts.wait_for_leftovers(group)
  end
  rollout.wait_if_rejected(group)
  -- Cleanup commands run in reverse order, so the addresses are removed after the units have stopped.
  if group.is_exclusive then
    for _, vip in ipairs(group.addresses) do
      interface.defer_removal(vip, removal_timeout_ms(group))
    end
  else
    nonexclusive.defer_removal(group, held)
  end
  if group.user then
    systemd.defer_stop(group)
  end
  -- If the pin is incomplete, the cleanup of the previous term may have stopped the parts.
  local pin = orders.get_pin(group)
  if pin and pin.is_complete and orders.is_unmanaged(group) then
    must(group, maintenance.mark(group))
    run_unmanaged(group, held)
  end
  while true do
    mk.task.scope(run_managed, group, held)
    run_unmanaged(group, held)
  end
end

return holder
