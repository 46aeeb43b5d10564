-- A tenure: the time for which this node holds a singleton (`self`), from its claim to its release.
--
--   1. The singleton's function runs under the lease. The tenure continues if the function returns.
--   2. An error, a resignation, a handover or the loss of the lease stops the work.
--   3. After the cleanup, the node records the outcome, and may reserve the singleton for a successor.
--   4. The lease is revoked. After a failure or a resignation, the node pauses before it competes again.
--
-- Step 3 precedes the revocation, so that the other nodes know the outcome when they see the vacancy.
--
-- Step 2 cannot be undone. Work whose stop can fail therefore *guards* the handovers for a move, a drain
-- or `prefer`: it stops during step 1, and the tenure continues if that fails. For a restart, a deployment
-- or a shutdown, the tenure must end, so such work *keeps* the singleton for this node's next tenure instead.
--
-- holder.stop() begins step 2. work.stability defines when work has stayed up, and when a tenure is futile.
local backoff = require "moonkeeper.util.backoff"
local callback = require "moonkeeper.util.callback"
local core = require "moonkeeper.core"
local failures = require "moonkeeper.singleton.failures"
local handovers = require "moonkeeper.singleton.candidate.handovers"
local holder = require "moonkeeper.api.lease.holder"
local keys = require "moonkeeper.singleton.keys"
local outages = require "moonkeeper.singleton.outage"
local report = require "moonkeeper.singleton.report"
local reservation = require "moonkeeper.singleton.reservation"
local rivals = require "moonkeeper.singleton.rivals"
local stability = require "moonkeeper.work.stability"
local starts = require "moonkeeper.singleton.starts"
local state = require "moonkeeper.singleton.candidate.state"
local supervise = require "moonkeeper.util.supervise"
local task = require "moonkeeper.api.task"

local BACKOFF_MIN_MS = 1000
local BACKOFF_MAX_MS = 10000
local RESIGN_MS = 1000 -- default pause after a resignation

local tenure = {}

local me = core.info().id

--- The record of a tenure, called `held`. The singleton's function receives it as its mk.Holder.
---@class singleton.Held
---@field singleton singleton.Record
---@field lease lease.Lease
---@field key string The holder key.
---@field token integer Fencing token, which is the log index of the claim.
---@field task mk.Task? Task that runs the singleton's function.
---@field pid integer? Main process of the work.
---@field predecessor string? Node that has handed the singleton over, for `prefer` or a move.
---@field successor { node: string, moved_by: string? }? Node to reserve the singleton for.
---@field pause_ms integer? Time for which this node does not compete after the release.
---@field starting_since_ms integer When the work last began to start.
---@field working_since_ms integer? When the work came up. Nil while it is starting.
---@field worked_ms integer? Time for which the work had been up when it began to stop.
---@field detail string? The function's description of its start.
---@field failure any The function's error, or the reason that was passed to fail().
---@field failure_reason string? The reason that was passed to fail().
---@field error_text string? Public text of the function's error.
---@field must_move boolean? True if `restart_in_place` does not apply to the failure.
---@field has_failed boolean? True once singleton.failures has the failure.
---@field is_retried boolean? True if the failed work restarts on this node at once.
---@field is_recorded boolean? True once the event history has the release.
---@field drain_failure { version: integer, reason: string }? Why a drain could not move the work.
---@field is_kept boolean? True once this tenure has kept the singleton.
---@field is_guarded boolean? True during handovers.guard().
---@field handover singleton.Handover? The handover for which guarded work is stopping.
---@field stop_failure { version: integer, reason: string }? The last handover whose stop has failed.
local Held = {}
Held.__index = Held
Held.__name = "holder"

function Held:is_valid()
  return self.lease:is_valid()
end

function Held:remaining_ms()
  return self.lease:remaining_ms()
end

function Held:release()
  tenure.resign(self)
  return true
end

-- Releases the singleton gracefully. This node does not compete for it during the next pause_ms.
function tenure.resign(held, pause_ms, node)
  held.pause_ms = pause_ms or RESIGN_MS
  if node == me then
    -- A restart in place does not undo an operator's move.
    held.successor = { node = me, moved_by = held.singleton.moved_by or nil }
  elseif node then
    held.successor = { node = node }
  end
  holder.stop(held.lease, core.error("canceled", "the holder resigned"))
end

-- Releases the singleton as an error would, for a cause that is not a defect of the script.
function tenure.fail(held, reason, must_move)
  if held.lease.stop_error then
    return
  end
  held.failure = reason
  held.failure_reason = reason
  held.must_move = must_move
  holder.stop(held.lease, core.error("canceled", reason))
end

function tenure.set_pid(held, pid)
  held.pid = pid
end

-- Records whether the work is still starting or is up, as declared by its function.
function tenure.set_starting(held, is_starting, detail)
  if not is_starting then
    state.end_resumption(held.singleton)
    held.working_since_ms = held.working_since_ms or core.now_ms()
  elseif held.working_since_ms then
    held.starting_since_ms = core.now_ms()
    held.working_since_ms = nil
  end
  held.detail = detail
  state.update(held.singleton)
end

-- ---- handing over --------------------------------------------------------------------------------

-- Returns the node on which the work was up before this attempt, if the work can return there.
local function find_predecessor(self, held)
  local node = held.predecessor
  if not node or self.stable_token == held.token or failures.get(self, node) then
    return nil
  end
  return rivals.can_take(self, node) and node or nil
end

-- Returns true if the previous holder or a draining node could take the singleton back.
function tenure.has_fallback(self)
  if self.current and find_predecessor(self, self.current) then
    return true
  end
  return rivals.has_fallback(self)
end

-- Called by work that is stopping. If the stop is for a restart, a deployment or a shutdown, calls
-- find_remains(), which describes what the work has failed to undo or returns nil. Returns that result if it
-- has reserved the singleton for this node because of it.
function tenure.keep(held, find_remains)
  local self = held.singleton
  local is_restart = held.successor and held.successor.node == me
  local is_healthy = held.failure == nil and self.healthy and held:is_valid()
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

-- ---- ending a tenure -----------------------------------------------------------------------------

-- Returns why the tenure counts as a failure, or nil.
local function find_failure(self, held)
  if held.failure ~= nil then
    return held.failure_reason
      or held.error_text
      or core.public_error("singleton " .. self.name, held.failure)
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
    and not held.must_move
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
local function before_release(self, held)
  local lease = held.lease
  starts.withdraw(self, held)
  record_failure(self, held)
  if held.failure ~= nil or not lease.stop_error then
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
  local what = (held.failure_reason and "failed: " or "raised an error: ") .. reason
  local delay_ms = backoff.delay_ms(BACKOFF_MIN_MS, BACKOFF_MAX_MS, self.failures + 1)
  if held.is_retried then
    delay_ms = 0
  end
  self.failures = self.failures + 1
  core.log(
    "error",
    "singleton failed",
    { singleton = self.name, err = held.failure, retry_in_ms = delay_ms }
  )
  pause(self, "it " .. what, delay_ms)
end

-- ---- the course of a tenure ----------------------------------------------------------------------

local function get_warning_key(self)
  return "returned:" .. self.name
end

-- `conflict` and `exists` are not failures, so the tenure continues although its function has ended.
local function warn_of_returned_error(self, err)
  local cause =
    "the function of the singleton %s has ended with the error %s, and is not called again"
  core.health.report(get_warning_key(self), {
    severity = "warning",
    cause = cause:format(self.name, err.code),
    remedy = "Handle the error in the function, or raise it with assert to restart the work",
  })
end

-- Runs the singleton's function until it fails, which sets held.failure, or until the lease is
-- stopped. Returns the error with which the lease was stopped, if any.
local function run_function(self, held, where)
  -- lease:run() runs the function in a task that ends with the lease. It returns nil and an error if
  -- the lease is stopped. `run_error` is meaningful only if it raises an error instead.
  local returned, run_error, stop_error = pcall(held.lease.run, held.lease, function()
    local _ <close> = setmetatable({}, {
      __close = function() -- The state has become "stopping".
        core.health.clear(get_warning_key(self))
        held.worked_ms = held.working_since_ms and core.now_ms() - held.working_since_ms
        state.update(self)
      end,
    })
    local _, failure, text = supervise(where, function()
      held.task = core.current()
      core.hold_gauges()
      starts.record(self, held)
      held.working_since_ms = core.now_ms()
      local result, err = callback.call(self.fn, held, self)
      if not result and err then
        warn_of_returned_error(self, err)
      end
      task.event():wait() -- Keeps the singleton function's processes and timers running.
    end)
    held.failure = failure or "the function was canceled"
    held.error_text = text
  end)
  if returned then
    return stop_error
  end
  core.check()
  core.report_error(where, run_error)
  held.failure = held.failure or run_error
end

local function begin_tenure(self, lease, token, predecessor)
  local held = setmetatable({
    token = token,
    lease = lease,
    key = keys.path(self.name, "holder"),
    singleton = self,
    predecessor = predecessor,
    working_since_ms = core.now_ms(),
    starting_since_ms = core.now_ms(),
  }, Held)
  lease:set_holder(held)
  lease:end_standby()
  holder.set_before_release(lease, function()
    before_release(self, held)
  end)
  report.acquisition(self, token)
  self.metrics.starts_total:add(1)
  -- The view may not contain the claim yet. Until it does, a missing holder key is not a deletion.
  if not self.last_holder or self.last_holder.token < token then
    self.last_holder = { node = me, token = token, is_pending = true }
  end
  self.last_holder.is_recorded = self.last_holder.token == token
  self.current = held
  self.last_lease = lease
  state.update(self)
  return held
end

local function end_tenure(self, held, stop_error)
  self.current = nil
  self.moved_by = nil
  self.is_claiming = false
  self.is_resuming = false
  outages.mark_active(self)
  record_failure(self, held) -- The error of a child task is known only now.
  local reason
  if held.failure ~= nil then
    reason = find_failure(self, held)
  end
  reason = reason or stop_error.message
  if not held.is_recorded then
    report.release(self, held.token, reason, held.failure ~= nil)
  end
  if held.failure ~= nil then
    back_off(self, held, reason)
  else
    core.log("info", "singleton released", { singleton = self.name, reason = reason })
  end
  if held.pause_ms then
    pause(self, "it has resigned", held.pause_ms)
  end
end

--- Holds a singleton that has just been claimed. Returns when the node may compete for it again.
function tenure.hold(self, lease, token, predecessor)
  local held = begin_tenure(self, lease, token, predecessor)
  local mover = core.spawn(handovers.serve_requests, self, held)
  local stop_error = run_function(self, held, "singleton " .. self.name)
  mover:cancel "the singleton was released"
  end_tenure(self, held, stop_error)
end

return tenure
