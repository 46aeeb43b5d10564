-- Runs a *group*, a set of virtual IP addresses and systemd units, on the node that holds its singleton:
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
-- The units get their lifetime from the lease unit (service.systemd). An address with `exclusive = false` may
-- be on two hosts at once, so it has no cleanup command, and its lifetime does not depend on the lease.
--
-- service.group describes groups and their parts. A *tenure* is one period as the holder, and `held` is its
-- mk.Holder. service.phases lists the values of group.phase and their transitions.
--
-- For a move, a drain or a return to a preferred node, the units stop before the tenure ends. If that fails,
-- the phase returns to "starting", and the holder keeps trying to start them instead of giving up.
-- For a restart, a deployment or a shutdown, the tenure ends in any case. If a mount remains, the node
-- *keeps* the singleton, and its next tenure continues in the same way.
--
-- The *check* is the user's optional health check of the service. It runs every interval_ms, and `fall`
-- consecutive failures (2 by default) end the tenure. The *warmup* is the time after a start in which it may
-- still fail.
--
-- service.maintenance describes the steps by which the holder leaves a group unmanaged, and takes it back.
--
-- The entry point is holder.run(), at the end of the file.
local mk = require "moonkeeper"
local interface = require "service.interface"
local maintenance = require "service.maintenance"
local monitor = require "service.monitor"
local nonexclusive = require "service.nonexclusive"
local orders = require "service.orders"
local parts = require "service.parts"
local phases = require "service.phases"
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
local REMOVAL_MS = 500 -- time to remove all addresses
local REMOVAL_MIN_MS = 100 -- least time to remove each of them
local ANNOUNCE_MIN_MS = 1000
local ANNOUNCE_MAX_MS = 60000
local NONEXCLUSIVE_ANNOUNCE_MAX_MS = 8000 -- A second holder can disappear without notice.
local RESUME_POLL_MS = 200
local RESTART_RETRY_MS = 5000 -- pause between attempts to start the units after a failed stop
local RESTART_STABLE_MS = 2000 -- time for which they must then be up before a failure can move them
-- While systemd shows no sign of a change, active units are assumed to stay active for this long.
local ASSUME_ACTIVE_WITH_CHECK_MS = 10000
local ASSUME_ACTIVE_WITHOUT_CHECK_MS = 3000

---@class service.Timer The watchdog timer of the lease unit, which is the lifetime of the units.
---@field pid string Main process of the lease unit.
---@field expires_ms number Earliest time at which the timer expires.
---@field delay_ms integer Duration of the latest request that reset it.

---@class service.Coprocesses Requests to long-running programs, which cost less than starting commands.
---@field extend_lease function Like systemd.extend_lease().
---@field assign function Like interface.assign().

-- Values for the argument `must_ask`.
local ASK_SYSTEMD <const> = true
local ALLOW_CACHED <const> = false

local KEEP_LEASE <const> = true -- value for the argument `keeps_lease` of systemd.stop()

local holder = {}

-- Ends the tenure as a failure, unless it is already ending. Does not return.
local function give_up(group, reason)
  if group.singleton:held() and group.phase ~= "stopping" then
    group.singleton:fail(reason)
  end
  mk.task.event():wait() -- until the task is canceled
end

-- Takes the results of a step. Returns the first if the step has succeeded, and otherwise gives up.
local function check_step(group, result, reason)
  if not result then
    give_up(group, reason)
  end
  return result
end

-- ---- lifetimes -----------------------------------------------------------------------------------

-- Returns the usable lease time: the longest lifetime that a part may get now.
local function usable_ms(held)
  return math.floor(held:remaining_ms()) - LATENESS_MS
end

-- Calls extend(group, held, coprocesses) now and after each lease renewal. `extend` is extend_addresses() or
-- extend_units(). Sets the optional event `extended` after the first call.
--
-- The lifetime of an address is rounded down to whole seconds, so it can end before the usable lease time
-- does. If renewals stop, a final call covers most of the difference. For example, with 4 s of the lease
-- left, 2.8 s are usable, and the address gets 2 s. The final call comes 1.7 s later, when 1.1 s are usable,
-- and gives it 1 s. The address thus lasts for 2.7 s in all.
local function keep_alive(extend, group, held, extended)
  mk.unstable.task.set_urgent() -- Like the renewal, the update must not wait for long computations.
  local first_vip = group.addresses[1]
  local coprocesses = { ---@type service.Coprocesses
    extend_lease = systemd.new_extender(),
    assign = interface.new_assigner(first_vip and first_vip.user),
  }
  while held:is_valid() do
    local delay_ms = usable_ms(held) - LAST_SECOND_MS -- time until the final call
    local final_ms = mk.time.now_ms() + delay_ms
    extend(group, held, coprocesses)
    if extended then
      extended:set()
    end
    if not group.is_exclusive then
      nonexclusive.wait(first_vip, held)
    elseif delay_ms > 0 then
      mk.unstable.lease.wait_renewal(held.lease, math.max(0, final_ms - mk.time.now_ms()))
    else -- That was the final call, so only a renewal is a reason for another.
      mk.unstable.lease.wait_renewal(held.lease)
    end
  end
end

-- Tells the neighboring hosts that the address is now here. They may miss that, so it is repeated after 1 s,
-- 2 s, 4 s and so on. The series restarts after an error, and when vip.is_contested is set.
local function announce(group, vip)
  local max_ms = group.is_exclusive and ANNOUNCE_MAX_MS or NONEXCLUSIVE_ANNOUNCE_MAX_MS
  local count = 0 -- announcements in the current series
  while true do
    vip.is_contested:clear()
    local _, err = interface.announce(vip)
    vip.announce_error = err
    if err then
      count = 1
    else
      count = count + 1
    end
    if vip.is_contested:wait(mk.unstable.job.backoff_ms(ANNOUNCE_MIN_MS, max_ms, count)) then
      count = 0
    end
  end
end

-- Adds an address or renews its lifetime, and starts to announce it if it is new. If `coprocesses` is nil or
-- has failed, runs the ordinary command, and gives up if that fails.
local function extend_address(group, held, vip, coprocesses)
  local now_ms = mk.time.now_ms()
  local lifetime_ms = group.is_exclusive and usable_ms(held) or nonexclusive.lifetime_ms(group)
  local seconds = lifetime_ms // 1000
  if seconds <= 0 then
    return
  end
  if not coprocesses then
    local assigned, reason, has_timed_out = interface.assign(vip, seconds)
    -- A stall of the host can cause a timeout, which does no harm while the address lasts.
    if has_timed_out and mk.time.now_ms() < vip.expires_ms then
      return extend_address(group, held, vip)
    end
    check_step(group, assigned, reason)
  elseif not coprocesses.assign(vip, seconds) then
    -- The attempt has taken time, so the lifetime is computed again for the ordinary command.
    return extend_address(group, held, vip)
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

local function extend_addresses(group, held, coprocesses)
  for _, vip in ipairs(group.addresses) do
    extend_address(group, held, vip, coprocesses)
  end
end

-- Runs forever, and adds and announces the addresses whenever a lost carrier returns. In the meantime, a
-- network manager may have removed them, and the switch may have forgotten them. keep_alive() would add them
-- only after the next renewal of the lease, which may have to wait for an election.
local function restore_addresses(group, held)
  while true do
    group.carrier_loss_ended:wait()
    group.carrier_loss_ended:clear()
    extend_addresses(group, held)
    for _, vip in ipairs(group.addresses) do
      vip.is_contested:set()
    end
  end
end

-- Renews the lifetime of the units. If `coprocesses` is nil or has failed, runs the ordinary command.
--
-- systemd measures the lifetime from the moment at which it gets the request, so a slow request makes the
-- timer expire late. The lifetime is therefore shortened on the assumption that this request is as slow as
-- the previous one. Returns false if it was much slower, in which case the timer must be set again.
--
-- For example, after a request that took 500 ms, the lifetime is shortened by the 200 ms that exceed
-- NOTIFY_DELAY_MS, and this request may take up to 500 + 150 ms.
local function reset_timer(group, timer, held, coprocesses)
  local sent_ms = mk.time.now_ms()
  local expected_ms = timer.delay_ms
  local lifetime_ms = usable_ms(held) - math.max(0, expected_ms - NOTIFY_DELAY_MS)
  if not coprocesses then
    check_step(group, systemd.extend_lease(timer.pid, math.max(1, lifetime_ms)))
  elseif not coprocesses.extend_lease(timer.pid, math.max(1, lifetime_ms)) then
    return reset_timer(group, timer, held)
  end
  timer.expires_ms = sent_ms + lifetime_ms
  timer.delay_ms = math.floor(mk.time.now_ms() - sent_ms)
  local tolerated_ms = math.max(NOTIFY_DELAY_MS, expected_ms + NOTIFY_DELAY_MS // 2)
  return timer.delay_ms <= tolerated_ms
end

-- Renews the lifetime of the units if that gains enough time, or if this is the final call of keep_alive().
local function extend_units(group, held, coprocesses)
  local timer = group.timer
  if not timer then
    return
  end
  local lifetime_ms = usable_ms(held)
  local is_final = lifetime_ms <= LAST_SECOND_MS + NOTIFY_DELAY_MS
  if not is_final then
    local gain_ms = mk.time.now_ms() + lifetime_ms - timer.expires_ms
    if gain_ms < GAIN_MIN_MS then
      return
    end
  end
  if not reset_timer(group, timer, held, coprocesses) then
    reset_timer(group, timer, held)
  end
end

-- ---- units ---------------------------------------------------------------------------------------

-- Returns a true value, or false or nil and a message. If systemctl has recently failed to answer, a short
-- query comes first, because a stop that hangs would take all of stop_ms.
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

-- Stops the units at the end of a tenure, and sets group.may_be_mounted if that fails. It runs after the
-- holder's other tasks have been canceled, so it keeps the parts alive itself. If it cannot, their lifetimes
-- end the stop early.
local function stop_units(group, held)
  if group.phase == "unmanaged" then
    return
  end
  phases.set(group, "stopping")
  if not held:is_valid() then -- Without the lease, the cleanup command and the lease unit stop the units.
    return
  end
  -- Without the lease unit, nothing would end a slow stop in time.
  if not group.timer then
    return systemd.kill(group, group.states)
  end
  local keepers = {}
  for i, extend in ipairs { extend_addresses, extend_units } do
    keepers[i] = mk.task.spawn(keep_alive, extend, group, held)
  end
  local stop_error = stop_or_kill(group)
  group.may_be_mounted = stop_error ~= nil
  for _, keeper in ipairs(keepers) do
    keeper:cancel()
  end
end

-- Runs at the end of a tenure. Keeps the group on this host if another one would mount a file system that
-- this one has failed to unmount.
local function keep_if_mounted(group)
  local mounts = mk.unstable.singleton.keep(group.singleton, function()
    return systemd.list_remaining_mounts(group)
  end)
  if not mounts then
    return
  end
  -- The cleanup command would fail until the lease expires, and delay the next start for that long, so it is
  -- normally disabled. If the version is being rolled back, however, this host cannot refuse to give up the
  -- mount. The command then remains, unless the group had already been kept when this tenure began.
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

-- ---- monitoring the units ------------------------------------------------------------------------

-- Returns true if all units were active a short time ago, and `stamp` is still the same. The stamp is the
-- modification time of a directory that systemd changes when any unit starts or stops.
local function may_assume_active(group, stamp, now_ms)
  local last = group.last_active
  if not last or last.stamp ~= stamp then
    return false
  end
  local limit_ms = group.check and ASSUME_ACTIVE_WITH_CHECK_MS or ASSUME_ACTIVE_WITHOUT_CHECK_MS
  return now_ms - last.at_ms < limit_ms
end

-- Returns the states of the units if one of them is not active. Returns nil if all are active or systemd does
-- not answer. The latter is not a failure here, because extend_units() fails if systemd really hangs. Updates
-- group.last_active and group.is_unresponsive.
local function observe_if_inactive(group, must_ask)
  local stamp = systemd.get_change_stamp()
  local now_ms = mk.time.now_ms()
  if not must_ask and may_assume_active(group, stamp, now_ms) then
    return nil
  end
  local are_active = systemd.are_all_active(group) -- nil after a timeout
  if are_active and stamp then
    group.last_active = { stamp = stamp, at_ms = now_ms }
  else
    group.last_active = nil
  end
  local states
  if are_active == false then
    states = systemd.observe(group)
  end
  group.is_unresponsive = not are_active and not states
  return states
end

local function describe_state(unit, state)
  local text = ("%s is %s"):format(unit, state.ActiveState)
  if state.ActiveState == "failed" and state.Result then
    return ("%s (%s)"):format(text, state.Result)
  end
  return text
end

-- Returns "failed" if a unit is down, or "restarting" if all units that are down are being restarted on
-- request, together with a message. Otherwise, returns "ok". `must_ask` bypasses may_assume_active(). Gives
-- up if the lease unit has ended.
local function judge_units(group, must_ask)
  local states = observe_if_inactive(group, must_ask)
  if not states then
    return "ok"
  end
  -- extend_units() may not notice that the lease unit has ended.
  if states.lease.MainPID ~= group.timer.pid then
    group.timer = nil
    give_up(group, states.lease.Id .. " has expired or was stopped")
  end
  local restart_message
  for i, state in ipairs(states) do
    if not systemd.is_active(state) then
      local message = describe_state(group.units[i], state)
      if not systemd.is_changing(state) then
        return "failed", message
      end
      restart_message = restart_message or message
    end
  end
  if restart_message then
    return "restarting", restart_message
  end
  return "ok"
end

---@class service.Health What watch_units() remembers between its inspections.
---@field failures integer Consecutive failures that count toward `fall`.
---@field start_end_ms number Time at which start_ms has passed since the start.
---@field warmup_end_ms number End of the warmup. It is postponed by the time for which the node was paused.
---@field up_since_ms number? When the phase last became "running".
---@field restart_until_ms number? Deadline of a restart that someone else has requested.
---@field extension_ms integer? Result of warmup.extend(), once it has been called for this start.

-- Inspects the units, and runs the check if they are up. Returns the verdict of judge_units(), and a message
-- if either the units or the check have failed.
local function inspect_service(group, health)
  -- If systemctl hangs, a series of failed checks waits for it only once.
  if health.failures == 0 or not group.is_unresponsive then
    local verdict, message = judge_units(group, ALLOW_CACHED)
    if verdict ~= "ok" then
      return verdict, message
    end
  end
  local failure, paused_ms = probe.find_failure(group)
  health.warmup_end_ms = health.warmup_end_ms + paused_ms
  local verdict = "ok"
  -- The check may have failed because a restart has just begun.
  if failure and not group.is_unresponsive then
    verdict = judge_units(group, ASK_SYSTEMD)
  end
  return verdict, failure
end

-- A restart by an administrator or a package script has the time limits of a stop and a start. The units
-- may be active again by the next inspection at next_ms, so a new warmup is counted from then.
local function allow_restart(group, health, next_ms)
  if not health.restart_until_ms then
    health.restart_until_ms = mk.time.now_ms() + group.stop_ms + group.start_ms
  end
  health.warmup_end_ms = math.min(health.restart_until_ms, next_ms + group.warmup_ms)
  phases.set(group, "starting")
end

-- When the warmup runs out, asks service.warmup for more time, which may be 0.
local function extend_warmup_once(group, health)
  if not health.extension_ms and mk.time.now_ms() >= health.warmup_end_ms then
    health.extension_ms = warmup.extend(group)
    health.warmup_end_ms = health.warmup_end_ms + health.extension_ms
  end
end

-- Enters the phase "running", or stays in it, after a successful inspection. Forgets a failed stop once the
-- units have been up for RESTART_STABLE_MS.
local function record_success(group, health)
  if group.phase ~= "running" then
    group.singleton:set_starting(false)
    local was_extended = (health.extension_ms or 0) > 0
    warmup.finish(group, was_extended)
    group.is_adopted = false
    health.up_since_ms = mk.time.now_ms()
  elseif mk.time.now_ms() - health.up_since_ms >= RESTART_STABLE_MS then
    group.failed_stop = nil
  end
  health.failures = 0
  health.restart_until_ms = nil
  health.extension_ms = nil
  phases.set(group, "running")
end

local function is_warming_up(group, health)
  return group.phase ~= "running" and mk.time.now_ms() < health.warmup_end_ms
end

-- Counts a failed inspection toward `fall`, unless the warmup excuses it. `verdict` and `failure` are the
-- results of inspect_service(). Returns a message once `fall` is reached.
local function record_failure(group, health, verdict, failure)
  if group.phase == "starting" then
    group.singleton:set_starting(true, failure)
    if verdict == "ok" then -- Only the check has failed, so the service may just be slow.
      extend_warmup_once(group, health)
    end
  end
  if verdict ~= "failed" then
    if is_warming_up(group, health) then
      return
    end
    if group.phase == "starting" then
      failure = failure .. " (raise start_ms if the service needs longer to warm up)"
    end
  end
  health.failures = health.failures + 1
  if health.failures >= group.fall then
    return failure
  end
end

local function is_serving(group)
  return judge_units(group, ALLOW_CACHED) == "ok" and probe.run(group)
end

-- Makes extra attempts before the inspection at next_ms. Only their success counts.
local function retry_while_starting(group, health, next_ms)
  local until_ms = math.max(health.start_end_ms, health.warmup_end_ms)
  local has_passed, paused_ms = probe.retry(group, is_serving, next_ms, until_ms)
  health.warmup_end_ms = health.warmup_end_ms + paused_ms
  if has_passed then
    record_success(group, health)
  end
end

-- Returns a message after `fall` consecutive failures. During the warmup, which lasts until the check has
-- passed once or its time is up, only a failed unit counts.
local function watch_units(group, start_end_ms)
  local health = { ---@type service.Health
    failures = 0,
    start_end_ms = start_end_ms,
    warmup_end_ms = math.min(start_end_ms, mk.time.now_ms() + group.warmup_ms),
  }
  while true do
    local next_ms = mk.time.now_ms() + group.interval_ms
    local verdict, failure = inspect_service(group, health)
    if verdict == "restarting" then
      allow_restart(group, health, next_ms)
    end
    if failure then
      local reason = record_failure(group, health, verdict, failure)
      if reason then
        return reason
      end
    else
      record_success(group, health)
    end
    if group.phase == "starting" then
      retry_while_starting(group, health, next_ms)
    end
    local paused_ms = probe.wait(next_ms)
    health.warmup_end_ms = health.warmup_end_ms + paused_ms
  end
end

-- ---- the singleton's function --------------------------------------------------------------------

-- Starts the lease unit and keeps it alive. The units are stopped when the calling task ends.
local function start_timer(group, held)
  if group.may_be_mounted then -- After a failed stop, the lease unit of the previous tenure can remain.
    check_step(group, systemd.discard_lease(group))
  end
  local pid = check_step(group, systemd.start_lease(group, math.max(1, usable_ms(held))))
  group.timer = { pid = pid, expires_ms = 0, delay_ms = 0 }
  group.is_unresponsive = false
  -- The scope shields the tasks of the stop from any further cancellation.
  mk.task.defer(function()
    mk.task.scope(stop_units, group, held)
  end)
  local extended = mk.task.event()
  mk.task.spawn(keep_alive, extend_units, group, held, extended)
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
  return watch_units(group, deadline_ms)
end

-- Runs the units after a failed stop. Until they have stayed up, which clears group.failed_stop, a failure
-- must not end the tenure: another host would start the unit that this one could not stop.
local function restart_units(group, started)
  started:set() -- An order for maintenance must not wait for a start that may never succeed.
  while true do
    judge_units(group, ASK_SYSTEMD) -- gives up if the lease unit has ended
    local is_permitted, reason = systemd.restore_permits(group)
    if is_permitted then
      reason = run_units(group, started)
    end
    if not group.failed_stop then -- The units have stayed up, so this is an ordinary failure.
      give_up(group, reason)
    end
    group.failed_stop.start_error = reason
    rollout.reject_if_new(group, reason) -- The singleton does not fail, so it cannot end the trial.
    phases.set(group, "starting")
    group.singleton:set_starting(true, reason)
    mk.task.sleep(RESTART_RETRY_MS)
  end
end

-- Runs the units, and stops them for a move, a drain or a return to a preferred node.
local function supervise_units(group, started)
  -- If the previous tenure has failed to stop the units, and they have not stopped since, this one continues
  -- as after a failed stop of its own.
  if group.may_be_mounted then
    local have_stopped, reason = systemd.check_stopped(group)
    if not have_stopped then
      group.failed_stop = { reason = reason }
    end
    group.may_be_mounted = false
  end
  local runner = mk.task.spawn(function()
    if group.failed_stop then
      return restart_units(group, started)
    end
    give_up(group, run_units(group, started))
  end)
  -- The function runs before each handover. If it returns nil and a reason, this node remains the holder.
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

-- Starts the parts or adopts those that are running. Returns when an operator has ordered maintenance, and
-- service.maintenance has marked the group so that no cleanup stops them.
local function run_managed(group, held)
  mk.unstable.task.set_urgent()
  group.singleton:set_starting(true)
  phases.set(group, "starting")
  group.is_adopted = group.may_be_detached
  mk.task.defer(function()
    group.failed_stop = nil
  end)
  for _, vip in ipairs(group.addresses) do
    vip.expires_ms = 0
    vip.announcer = nil
    vip.announce_error = nil
  end
  local assigned = mk.task.event()
  mk.task.spawn(keep_alive, extend_addresses, group, held, assigned)
  assigned:wait()
  if group.has_units then
    mk.task.spawn(restore_addresses, group, held)
    start_timer(group, held)
  end
  check_step(group, maintenance.unpin(group, held)) -- From here on, a failure can move the group.
  if group.has_units then
    local started = mk.task.event()
    mk.task.spawn(supervise_units, group, started)
    started:wait()
  else
    group.singleton:set_starting(false)
    phases.set(group, "running")
  end
  maintenance.wait_until_marked(group, held)
  phases.set(group, "unmanaged") -- stop_units() runs when this function returns, and spares such a group.
  mk.unstable.task.cancel_children "the group is unmanaged"
end

-- Leaves the parts to themselves. Returns when the order for maintenance has been withdrawn.
local function run_unmanaged(group, held)
  phases.set(group, "unmanaged")
  check_step(group, maintenance.detach(group, held))
  group.singleton:set_starting(false)
  orders.wait(function()
    return not orders.is_unmanaged(group)
  end)
end

-- Returns the timeout of the cleanup command for one address. The addresses share REMOVAL_MS.
local function removal_timeout_ms(group)
  return math.max(REMOVAL_MIN_MS, REMOVAL_MS // #group.addresses)
end

--- Returns the sum of the timeouts of the cleanup commands that run() registers for an exclusive group.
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
    local pause_ms <const> = 0 -- The node competes again at once, and names itself as the successor.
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
  -- Units must not start if the nodes that are shutting down are about to end the quorum. The lease could
  -- not be renewed then, and systemd would kill the units.
  while group.has_units and group.kind.quorum_guard:is_suspended() do
    mk.task.sleep(RESUME_POLL_MS)
  end
end

-- Alternates between managing the group and leaving it unmanaged. Does not return.
local function follow_orders(group, held)
  -- A group that was already unmanaged stays so. If its pin is incomplete, however, the cleanup of the
  -- previous tenure may have stopped the parts, so they are started first.
  local pin = orders.get_pin(group)
  if pin and pin.is_complete and orders.is_unmanaged(group) then
    check_step(group, maintenance.mark(group))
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
  -- This runs after stop_units(), which sets may_be_mounted if the units fail to stop in this tenure.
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
    return holder.interrupt(group) -- Unlike a release, a restart lets this node keep the group again.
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
