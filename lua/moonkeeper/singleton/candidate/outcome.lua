-- Draws the consequences when a tenure of a singleton (`self`) ends.
local backoff = require "moonkeeper.util.backoff"
local core = require "moonkeeper.core"
local failures = require "moonkeeper.singleton.failures"
local holder = require "moonkeeper.api.lease.holder"
local outages = require "moonkeeper.singleton.outage"
local phase = require "moonkeeper.singleton.phase"
local report = require "moonkeeper.singleton.report"
local reservation = require "moonkeeper.singleton.reservation"
local rivals = require "moonkeeper.singleton.rivals"
local stability = require "moonkeeper.work.stability"
local starts = require "moonkeeper.singleton.starts"
local state = require "moonkeeper.singleton.candidate.state"

local BACKOFF_MIN_MS = 1000
local BACKOFF_MAX_MS = 10000

local outcome = {}

local me = core.info().id

-- Returns the node on which the work was up before this attempt, if the work can return there.
local function find_predecessor(self, held)
  local node = held.predecessor
  if not node or self.stable_token == held.token or failures.get(self, node) then
    return nil
  end
  return rivals.can_take(self, node) and node or nil
end

-- Returns true if the previous holder or a draining node could take the singleton back.
function outcome.has_fallback(self)
  if self.current and find_predecessor(self, self.current) then
    return true
  end
  return rivals.has_fallback(self)
end

-- Called by work that is stopping. If the stop is for a restart, a deployment or a shutdown, calls
-- find_remains(), which describes what the work has failed to undo or returns nil. Returns that result if it
-- has reserved the singleton for this node because of it.
function outcome.keep(held, find_remains)
  local self = held.singleton
  local is_restart = held.successor and held.successor.node == me
  local is_healthy = not held.error and self.healthy and held:is_valid()
  local is_removed = holder.is_app_stopping()
    and not holder.is_app_restarting()
    and not core.is_node_stopping()
  local is_planned_stop = is_restart or state.must_exit(self)
  if not is_healthy or is_removed or not is_planned_stop then
    return nil
  end
  local remains = find_remains()
  if not remains then
    return state.end_resumption(self)
  end
  held.is_kept = reservation.keep(self.name, self.ttl_ms, self.moved_by, remains)
  return held.is_kept and remains or nil
end

---@param err singleton.WorkError
local function describe_error(self, err)
  return err.text or core.public_error("singleton " .. self.name, err.value)
end

-- Returns why the tenure counts as a failure, or nil.
local function find_failure(self, held)
  if held.error then
    return describe_error(self, held.error)
  end
  -- The check has failed as soon as the node became the holder. Such a check may always pass on a
  -- standby, so it alone would not keep the node from taking the singleton again.
  if not self.healthy and (held.worked_ms or 0) <= state.detection_ms(self) then
    return self.check_failure
  end
end

-- If the tenure has failed, records that once. Then reserves the singleton for a restart in place,
-- or for the node on which the work was up before.
local function record_failure(self, held)
  if held.has_failed then
    return
  end
  local reason = find_failure(self, held)
  if not reason then
    return
  end
  state.end_resumption(self)
  -- `self.failures` determines the backoff. It restarts after a minute without a failure, and after a
  -- tenure that was not futile.
  if core.now_ms() - (self.failed_ms or 0) >= failures.RECENT_MS then
    self.failures = 0
  end
  local is_relapse = self.failed_ms and core.now_ms() - self.failed_ms < stability.RELAPSE_MS
  held.has_failed = true
  self.failed_ms = core.now_ms()
  self.metrics.failures_total:add(1)
  local has_stayed_up = self.stable_token == held.token
  local is_futile = failures.was_futile(failures.add(self, held, reason))
  if not is_futile then
    self.failures = 0
  end
  held.is_retried = self.restart_in_place
    and has_stayed_up
    and self.healthy
    and not is_relapse
    and not (held.error and held.error.must_move)
  if held.is_retried then
    return reservation.make(self.name, me, self.moved_by)
  end
  local predecessor = find_predecessor(self, held)
  if predecessor then
    reservation.make(self.name, predecessor)
  end
end

-- Returns true if the app is being replaced or is applying settings. The other nodes learn only afterward
-- whether the singleton has been removed, and must not take it in the meantime.
local function may_return(self)
  if self.will_restart or holder.is_app_restarting() then
    return true
  end
  return self.is_withdrawn and core.is_deploying_settings()
end

-- Runs after the work and its cleanup, but before the lease is revoked. A reservation must be committed by
-- then, and a node that is shutting down exits right after the revocation.
function outcome.before_release(self, held)
  local lease = held.lease
  starts.withdraw(self, held)
  record_failure(self, held)
  if held.error or not phase.is_ending(held) then
    return
  end
  held.is_recorded = true
  -- The lease can also expire during a planned stop.
  if lease:is_lost() or core.now_ms() >= lease:expiry_ms() then
    return report.loss(self, held.token, lease)
  end
  report.release(self, held.token, lease.stop_error.message)
  if held.is_kept or self.is_resuming then
    return
  end
  if held.successor then
    reservation.make(self.name, held.successor.node, held.successor.moved_by)
  elseif may_return(self) and not held.pause_ms and self.healthy then
    reservation.make(self.name, me, self.moved_by)
  end
end

-- Stays in the state "backoff" for `ms`. The candidate's exit, a reset or an order ends it early.
local function pause(self, reason, ms)
  self.backoff_reason = reason
  state.update(self)
  state.wait_until(self, function()
    return state.must_exit(self) or not self.backoff_reason
  end, ms)
  self.backoff_reason = nil
end

local function back_off(self, held, reason)
  local what = (held.error.is_from_fail and "failed: " or "raised an error: ") .. reason
  local delay_ms = backoff.delay_ms(BACKOFF_MIN_MS, BACKOFF_MAX_MS, self.failures + 1)
  if held.is_retried then
    delay_ms = 0
  end
  self.failures = self.failures + 1
  core.log(
    "error",
    "singleton failed",
    { singleton = self.name, err = held.error.value, retry_in_ms = delay_ms }
  )
  pause(self, "it " .. what, delay_ms)
end

function outcome.after_release(self, held, stop_error)
  self.current = nil
  self.moved_by = nil
  self.is_claiming = false
  self.is_resuming = false
  outages.mark_active(self)
  record_failure(self, held) -- The error of a child task is known only now.
  local reason = held.error and describe_error(self, held.error) or stop_error.message
  if not held.is_recorded then
    report.release(self, held.token, reason, held.error ~= nil)
  end
  if held.error then
    back_off(self, held, reason)
  else
    core.log("info", "singleton released", { singleton = self.name, reason = reason })
  end
  if held.pause_ms then
    pause(self, "it has resigned", held.pause_ms)
  end
end

return outcome
