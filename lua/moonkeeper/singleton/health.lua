-- Runs the health check of a singleton. A node becomes healthy after `rise` consecutive checks have
-- passed, and unhealthy after `fall` consecutive checks have failed.
--
-- The singleton (`self`) has the script's options `check`, `rise`, `fall`, `interval_ms` (the
-- period and time limit of the check) and `prepare` (a function that must succeed once before the
-- first check).
local callback = require "moonkeeper.util.callback"
local core = require "moonkeeper.core"
local error_text = require "moonkeeper.util.error_text"
local task = require "moonkeeper.api.task"

--- The fields of a singleton that this module maintains.
---@class singleton.HealthFields
---@field healthy boolean The result after `rise` and `fall` have been applied.
---@field was_healthy boolean? True once `healthy` has been true. Checks often fail while an app starts.
---@field has_passed boolean? Result of the latest check. Nil before the first result.
---@field check_failure string Why a check last failed.
---@field failed_check_ms integer? When that check began.
---@field is_preparing boolean? True during the first call of the option `prepare`.
---@field may_stay function? Returns true if the holder remains healthy although `fall` has been reached.

--- The outcome of health.call().
---@class singleton.CallOutcome
---@field state "returned"|"failed"|"timed_out"
---@field result any First result of a function that has returned.
---@field second_result any
---@field err any Error of a function that has failed.
---@field text string? Public text of that error, unless a child task has raised it.

local KILL_NOW <const> = 0 -- An expiry in the past kills a task and its descendants.

local health = {}

-- Returns the time on a clock that stops while a long computation keeps the callback from running.
local function unblocked_time_ms()
  return core.now_ms() - core.blocked_ms()
end

-- Waits for a task for up to limit_ms of unblocked time. Returns the results of the join as a list.
local function join_unblocked(call, limit_ms)
  local until_ms = unblocked_time_ms() + limit_ms
  local results
  repeat
    results = { call:join(math.max(0, until_ms - unblocked_time_ms())) }
  until call:is_done() or unblocked_time_ms() >= until_ms
  return results
end

--- Calls a function of the script, and kills it if it exceeds the time limit.
---@return singleton.CallOutcome
function health.call(where, fn, limit_ms)
  local text, trace
  -- Receives the results of callback.try(). Raising the error again stops the tasks that fn has
  -- started.
  local function raise_if_failed(ok, ...)
    if ok then
      return ...
    end
    local err
    err, text, trace = ...
    error(err, 0)
  end
  -- The scope ends the tasks that fn starts, and pcall turns an error in any of them into a result.
  local call = core.spawn(pcall, task.scope, function()
    return raise_if_failed(callback.try(fn))
  end)
  local results = join_unblocked(call, limit_ms)
  if not call:is_done() then
    core.set_expiry(call, KILL_NOW)
    return { state = "timed_out" }
  end
  local has_returned = results[1]
  if has_returned then
    return { state = "returned", result = results[2], second_result = results[3] }
  end
  local err = results[2]
  core.observe_failure(where, err, trace)
  return { state = "failed", err = err, text = text }
end

local function describe_error(where, err, text)
  local public = core.public_error(where, err) -- This also logs an error that is withheld.
  return text or public
end

-- Runs the health check once. Returns a description of the failure, or nil if the check passed.
local function run_check(self)
  local outcome = health.call("check", self.check, self.interval_ms)
  if outcome.state == "timed_out" then
    return "the health check timed out"
  end
  if outcome.state == "failed" then
    return "the health check raised an error: "
      .. describe_error("check", outcome.err, outcome.text)
  end
  -- A check passes by returning a true value. Otherwise, its second result may give the reason.
  if not outcome.result then
    return core.mask_secrets(error_text(outcome.second_result or "the health check failed"))
  end
end

--- Sets whether this node is healthy, and logs the change.
function health.set(self, healthy)
  self.healthy = healthy
  self.was_healthy = self.was_healthy or healthy
  local fields = { singleton = self.name, healthy = healthy }
  if not healthy then
    fields.reason = self.check_failure
  end
  core.log(healthy and "info" or "warn", "singleton health changed", fields)
end

-- Calls fn in a task that owns what fn starts. That task ends after a failure, and otherwise lasts
-- until it is canceled. Returns the task, and the results of callback.try().
local function call_prepare(fn)
  local results
  local has_results = task.event()
  local call = core.spawn_as("prepare", function()
    results = table.pack(callback.try(callback.call, fn))
    has_results:set()
    local has_returned = results[1]
    if has_returned then
      -- A shutdown stops the singleton before the hooks for its events have run.
      core.disown_hooks()
      core.sleep(math.huge)
    end
    return nil, "prepare has failed" -- A returned error cancels the children.
  end)
  local _ <close> = core.spawn(function() -- A task that is canceled or killed has no results.
    core.wait_task(call)
    results = results or { false, select(2, call:join()) }
    has_results:set()
  end)
  has_results:wait()
  return call, table.unpack(results, 1, 4)
end

-- Calls `prepare` until it returns. An error only keeps this node unhealthy, like a failed check.
local function prepare(self, on_change)
  self.is_preparing = true
  self.check_failure = "it is still being prepared"
  for attempt = 1, math.huge do
    local call, returned, err, text, trace = call_prepare(self.prepare)
    self.is_preparing = nil
    if returned then
      return
    end
    core.observe_failure("prepare", err, trace)
    self.check_failure = "prepare raised an error: " .. describe_error("prepare", err, text)
    on_change(self)
    core.wait_task(call)
    task.sleep((core.health.retry_times(attempt)))
  end
end

-- An excused failure still counts toward `fall`, so the first one without an excuse takes effect at
-- once.
local function is_excused(self)
  return not self.has_passed and self.current and self.may_stay and self.may_stay(self.current)
end

--- Runs forever. Calls on_change(self) when `healthy` or `has_passed` has changed, or a check has
--- failed.
function health.monitor(self, on_change)
  if self.prepare then
    prepare(self, on_change)
  end
  local streak = 0 -- number of consecutive checks with the same result
  while true do
    local began_ms = core.now_ms()
    local failure = run_check(self)
    local has_passed = failure == nil
    if has_passed == self.has_passed then
      streak = streak + 1
    else
      streak = 1
    end
    self.has_passed = has_passed
    if failure then
      self.check_failure = failure
      self.failed_check_ms = began_ms
    end
    local required_streak = has_passed and self.rise or self.fall
    local flips = has_passed ~= self.healthy and streak >= required_streak and not is_excused(self)
    if flips then
      health.set(self, has_passed)
    end
    local has_result_changed = streak == 1
    if flips or has_result_changed or failure then
      on_change(self)
    end
    core.sleep_until(began_ms + self.interval_ms)
  end
end

return health
