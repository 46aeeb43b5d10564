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
local callback = require "moonkeeper.util.callback"
local core = require "moonkeeper.core"
local handovers = require "moonkeeper.singleton.candidate.handovers"
local holder = require "moonkeeper.api.lease.holder"
local keys = require "moonkeeper.singleton.keys"
local outcome = require "moonkeeper.singleton.candidate.outcome"
local phase = require "moonkeeper.singleton.phase"
local report = require "moonkeeper.singleton.report"
local starts = require "moonkeeper.singleton.starts"
local state = require "moonkeeper.singleton.candidate.state"
local supervise = require "moonkeeper.util.supervise"
local task = require "moonkeeper.api.task"

local RESIGN_MS = 1000 -- default pause after a resignation

local tenure = {}

local me = core.info().id

--- The error that has ended the work: the function has raised it, or the script has called fail().
---@class singleton.WorkError
---@field value any The error, for the log.
---@field text string? Its public text, if known. For fail(), this is the reason.
---@field is_from_fail boolean? True if the script has called fail().
---@field must_move boolean? True if `restart_in_place` does not apply.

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
---@field error singleton.WorkError?
---@field verdict "failed"|"retried"? Set once the tenure is found to have failed. "retried" means that the
--- work also restarts on this node at once.
---@field is_release_reported boolean? True once the event history has the release.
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
  if phase.is_ending(held) then
    return
  end
  held.error = { value = reason, text = reason, is_from_fail = true, must_move = must_move }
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

-- Runs the singleton's function until it fails, which sets held.error, or until the lease is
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
    -- If fail() has come first, its reason remains the public text.
    held.error = held.error or { text = text }
    held.error.value = failure or "the function was canceled"
  end)
  if returned then
    return stop_error
  end
  core.check()
  core.report_error(where, run_error)
  held.error = held.error or { value = run_error }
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
    outcome.before_release(self, held)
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

--- Holds a singleton that has just been claimed. Returns when the node may compete for it again.
function tenure.hold(self, lease, token, predecessor)
  local held = begin_tenure(self, lease, token, predecessor)
  local mover = core.spawn(handovers.serve_requests, self, held)
  local stop_error = run_function(self, held, "singleton " .. self.name)
  mover:cancel "the singleton was released"
  outcome.after_release(self, held, stop_error)
end

return tenure
