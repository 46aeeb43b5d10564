-- Entry point of `moonkeeper test`. Loads a test file, reports its cases to the driver, and runs
-- the case that the driver selects.
local core = require "moonkeeper.core"
local cases = require "moonkeeper.test.cases"
local expect = require "moonkeeper.test.expect"
local explore = require "moonkeeper.test.explore"
local invariants = require "moonkeeper.test.invariants"
local mocks = require "moonkeeper.test.mocks"
local script_errors = require "moonkeeper.test.script_errors"
local task = require "moonkeeper.api.task"

local UNFINISHED_TASK = "this task was still running when the test ended, so its assertions may not have "
  .. "run; wait for it with join, or start it with mk.task.spawn_daemon"
local UNFINISHED_TIMER = "this timer was still pending when the test ended, so its assertions may "
  .. "not have run; wait until it has fired, or cancel it"

local setup = core.config()

-- Runs the main chunk of the test file, and returns the descriptions of its cases for the driver.
local function load_file()
  local chunk, load_err = load(setup.text, "@" .. setup.path, "t")
  if not chunk then
    error(load_err, 0)
  end
  cases.collect(chunk)
  local list = core.array {}
  for i, case in ipairs(cases.list) do
    list[i] = {
      name = case.name,
      line = case.line,
      modes = case.modes,
      seeds = case.seeds,
      timeout_ms = case.timeout_ms,
    }
  end
  return list
end

-- Runs fn in a separate task, so that an infinite loop kills only that task. Returns its results,
-- or nil and the error.
local function run_isolated(fn, ...)
  return core.spawn(fn, ...):join()
end

-- The first error of a task that the test has started with mk.task.spawn_daemon. Such a task has no
-- parent to which its error could propagate. It is expected to fail if its cluster is closed under
-- it.
local daemon_error
local function note_daemon_error(event)
  if not daemon_error and not script_errors.is_due_to_close(event.message) then
    daemon_error = event.message
  end
end

-- Returns the report of a failure if a task or a one-shot timer of the test has not ended, or nil.
-- Waiting for it would not help, because the test has usually closed the cluster that it uses.
local function report_unfinished_work()
  local where, is_timer = core.locate_running_work()
  if is_timer then
    -- A timer ends one step after its function, which may have just woken the test.
    core.checkpoint()
    where, is_timer = core.locate_running_work()
  end
  if where then
    local message = is_timer and UNFINISHED_TIMER or UNFINISHED_TASK
    return { outcome = "failed", where = where, message = message }
  end
end

-- Runs a test in a scope. An error in any of its tasks fails the test.
local function run_case(case)
  local report
  core.on("error", note_daemon_error)
  local child = core.spawn_as("scope", function()
    core.spawn(task.scope, mocks.serve) -- The scope owns the timers of mocks, which may be pending.
    report = cases.run(case, setup.mode, setup.seed)
    if report.outcome == "passed" then
      report = report_unfinished_work() or report
    end
    core.cancel_children("test finished")
    core.join_children()
  end)
  local _, err = child:join()
  -- The error of another task replaces the report, unless that already names a line that has
  -- failed.
  local has_located_failure = report and report.outcome == "failed" and report.where
  if (core.failed(child) or daemon_error) and not has_located_failure then
    report = expect.describe(err or daemon_error)
    report.outcome = "failed"
  end
  -- An uncaught script error, or a replayed fault that never occurred, can still fail the test.
  report = explore.amend(script_errors.amend(report))
  report.checks = invariants.encode_checks()
  return report
end

local list, load_err = run_isolated(load_file)
if not list then
  core.request("scenario_unloadable", expect.describe(load_err))
else
  local number = core.request("scenario_loaded", list) -- nil if the driver wants only the list
  if number ~= nil then
    core.request("scenario_ended", run_case(cases.list[number]))
  end
end
