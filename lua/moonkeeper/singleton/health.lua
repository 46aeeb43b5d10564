-- Runs the health check of a singleton. A node becomes healthy after `rise` consecutive checks have
-- passed, and unhealthy after `fall` consecutive checks have failed.
--
-- The singleton (`self`) has the script's options `check`, `rise`, `fall`, `interval_ms` (the period and time
-- limit of the check) and `prepare` (a function that must succeed once before the first check).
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

local health = {}

-- Returns the time on a clock that stops while a long computation keeps the callback from running.
local function unblocked_time_ms()
  return core.now_ms() - core.blocked_ms()
end

--- Calls a function of the script with a time limit. Returns one of:
---
---   true, result, second_result   if it has returned
---   false, err, text              if it has failed; `text` describes `err`, unless a child task raised it
---   nothing                       if it has timed out, in which case it is killed
function health.call(where, fn, limit_ms)
  local text, trace
  local call = core.spawn(pcall, task.scope, function()
    -- callback.try() is like pcall(), but an error is followed by its text.
    local ok, result_or_err, second_result_or_text, traceback = callback.try(fn)
    if ok then
      return result_or_err, second_result_or_text
    end
    text, trace = second_result_or_text, traceback
    error(result_or_err, 0)
  end)
  local returned, result_or_err, second_result
  local until_ms = unblocked_time_ms() + limit_ms
  repeat
    returned, result_or_err, second_result = call:join(math.max(0, until_ms - unblocked_time_ms()))
  until call:is_done() or unblocked_time_ms() >= until_ms
  if call:is_done() then
    if not returned then
      core.observe_failure(where, result_or_err, trace)
    end
    return returned or false, result_or_err, text or second_result
  end
  core.set_expiry(call, 0) -- An expiry in the past kills the task.
end

local function describe_error(where, err, text)
  local public = core.public_error(where, err) -- This also logs an error that is withheld.
  return text or public
end

-- Runs the health check once. Returns a description of the failure, or nil if the check passed.
local function run_check(self)
  -- A check passes by returning a true value. Otherwise, its second result may give the reason.
  local returned, verdict_or_err, reason = health.call("check", self.check, self.interval_ms)
  if returned == nil then
    return "the health check timed out"
  end
  if not returned then
    return "the health check raised an error: " .. describe_error("check", verdict_or_err, reason)
  end
  if not verdict_or_err then
    return core.mask_secrets(error_text(reason or "the health check failed"))
  end
end

function health.set(self, healthy)
  self.healthy = healthy
  self.was_healthy = self.was_healthy or healthy
  local fields = { singleton = self.name, healthy = healthy }
  if not healthy then
    fields.reason = self.check_failure
  end
  core.log(healthy and "info" or "warn", "singleton health changed", fields)
end

-- Calls fn in a task that owns what fn starts. That task ends after a failure, and otherwise lasts until it
-- is canceled. Returns the task, and the results of callback.try().
local function call_prepare(fn)
  local results
  local has_results = task.event()
  local call = core.spawn_as("prepare", function()
    results = table.pack(callback.try(callback.call, fn))
    has_results:set()
    if results[1] then
      core.disown_hooks() -- A shutdown stops the singleton before the hooks for its events have run.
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

-- An excused failure still counts toward `fall`, so the first one without an excuse takes effect at once.
local function is_excused(self)
  return not self.has_passed and self.current and self.may_stay and self.may_stay(self.current)
end

--- Runs forever. Calls on_change(self) when `healthy` or `has_passed` has changed, or a check has failed.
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
    if flips or streak == 1 or failure then
      on_change(self)
    end
    core.sleep_until(began_ms + self.interval_ms)
  end
end

return health
