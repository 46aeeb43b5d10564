-- Monitors the units of a group (service.Group) on its holder, and decides when they have failed.
--
-- The *check* is the user's optional health check of the service. It runs every interval_ms, and
-- `fall` consecutive failures (2 by default) end the tenure. The *warmup* is the time after a start
-- in which it may still fail.
--
-- An *inspection* examines the states of the units, and runs the check if they are up. The
-- inspections move the group between the phases "starting" and "running" (see service.phases).
local mk = require "moonkeeper"
local phases = require "service.phases"
local probe = require "service.probe"
local systemd = require "service.systemd"
local tenure = require "service.tenure"
local warmup = require "service.warmup"

-- After a failed stop, the units must be up for this long before a failure can move them.
local RESTART_STABLE_MS = 2000
-- While systemd shows no sign of a change, active units are assumed to stay active for this long.
local ASSUME_ACTIVE_WITH_CHECK_MS = 10000
local ASSUME_ACTIVE_WITHOUT_CHECK_MS = 3000

-- Values for the argument `must_ask`.
local ASK_SYSTEMD <const> = true
local ALLOW_CACHED <const> = false

local inspection = {}

-- Returns true if all units were active a short time ago, and `stamp` is still the same. The stamp
-- is the modification time of a directory that systemd changes when any unit starts or stops.
local function may_assume_active(group, stamp, now_ms)
  local last = group.last_active
  if not last or last.stamp ~= stamp then
    return false
  end
  local limit_ms = group.check and ASSUME_ACTIVE_WITH_CHECK_MS or ASSUME_ACTIVE_WITHOUT_CHECK_MS
  return now_ms - last.at_ms < limit_ms
end

-- Returns the states of the units if one of them is not active. Returns nil if all are active or
-- systemd does not answer. The latter is not a failure here, because service.lifetimes gives up if
-- systemd really hangs. Updates group.last_active and group.is_unresponsive.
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

-- Returns "failed" if a unit is down, or "restarting" if all units that are down are being
-- restarted on request, together with a message. Otherwise, returns "ok". `must_ask` bypasses
-- may_assume_active(). Gives up if the lease unit has ended.
local function judge_units(group, must_ask)
  local states = observe_if_inactive(group, must_ask)
  if not states then
    return "ok"
  end
  -- service.lifetimes may not notice that the lease unit has ended.
  if states.lease.MainPID ~= group.timer.pid then
    group.timer = nil
    tenure.give_up(group, states.lease.Id .. " has expired or was stopped")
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

--- Gives up the group if its lease unit has ended.
function inspection.give_up_if_expired(group)
  judge_units(group, ASK_SYSTEMD)
end

---@class service.Health What inspection.watch() remembers between its inspections.
---@field failures integer Consecutive failures that count toward `fall`.
---@field start_end_ms number Time at which start_ms has passed since the start.
---@field warmup_end_ms number End of the warmup. It is postponed by the time for which the node was paused.
---@field up_since_ms number? When the phase last became "running".
---@field restart_until_ms number? Deadline of a restart that someone else has requested.
---@field extension_ms integer? Result of warmup.extend(), once it has been called for this start.

-- Inspects the units, and runs the check if they are up. Returns the verdict of judge_units(), and
-- a message if either the units or the check have failed.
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

-- A restart by an administrator or a package script has the time limits of a stop and a start. The
-- units may be active again by the next inspection at next_ms, so a new warmup is counted from
-- then.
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

-- Enters the phase "running", or stays in it, after a successful inspection. Forgets a failed stop
-- once the units have been up for RESTART_STABLE_MS.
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

-- Counts a failed inspection toward `fall`, unless the warmup excuses it. `verdict` and `failure`
-- are the results of inspect_service(). Returns a message once `fall` is reached.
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

--- Inspects the service every interval_ms, and returns a message after `fall` consecutive failures.
--- During the warmup, which lasts until the check has passed once or its time is up, only a failed
--- unit counts.
---@param start_end_ms number Time at which start_ms has passed since the start.
function inspection.watch(group, start_end_ms)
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

return inspection
