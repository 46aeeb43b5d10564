-- Fails a test in which a script raised an uncaught error that the test did not allow. The failure is
-- recorded after the test has ended, so pcall cannot suppress it.
--
-- Raising an error is the documented way to have work restarted, so an error is tolerated if an injected
-- fault explains it and the work recovers. Libraries reword errors freely. The explanation therefore comes
-- from what happened to the app's calls, and not from the message.
local actions = require "moonkeeper.test.actions"
local core = require "moonkeeper.core"
local fault_log = require "moonkeeper.test.fault_log"

-- A fault or failed call explains errors for this long. Work that keeps failing for longer after the last
-- fault has not recovered.
local AFTERMATH_MS = 30000
-- The least time without errors after which work has recovered. The period of a timer is unknown.
local QUIET_MS, TIMER_QUIET_MS = 5000, 65000

-- Injected faults can make a correct script exceed the time limits for stopping a task.
local STOP_TIMEOUTS = {
  "^killed: did not exit in time",
  "^killed: deferred functions timed out",
  "^child processes did not stop in time",
}

-- The places of errors after which moonkeeper runs the same code again.
local REPEATED_PLACES = {
  "^while_leader ",
  "^singleton ",
  "^subscription ",
  "^timer$",
  "^route ",
  "^handler ",
  "^health monitor",
  "^main chunk",
  "^hook commit/",
  "^hook leader_",
  "^hook step_down/",
  "^hook term_change/",
  "^hook role_change/",
  "^hook quorum_",
  "^hook node_o",
  "^watch of ",
}

-- The errors that a fault can cause in a correct call to moonkeeper.
local TRANSIENT_ERRORS =
  { "fenced: ", "not_leader: ", "outcome_unknown: ", "shutdown: ", "timeout: ", "unreachable: " }

-- The messages of Lua and of moonkeeper's argument checks for a mistake in the program.
local PROGRAMMING_ERRORS = {
  "attempt to [%a ]+ a [%w_.]+ value",
  "attempt to compare ",
  "attempt to perform 'n",
  "attempt to divide by zero",
  "attempt to %a+ a '%a+' with",
  "attempt to yield ",
  "bad argument #",
  "on bad self",
  "has no integer representation",
  "index is nil",
  "index is NaN",
  "'for' %a+",
  "stack overflow",
  "non%-closable value",
  "malformed pattern",
  "invalid capture",
  "invalid pattern",
  "invalid replacement",
  "invalid conversion '",
  "invalid order function",
  "in table for 'concat'",
  "module '.-' not found",
  "not enough memory",
  "exceeded the CPU",
  "unknown option '",
  ":%d+: [%w_.]+%b(): .* must be ",
  ":%d+: [%w_]+ must be an? .*, got ",
}

local script_errors = {}

local clusters = {} -- all clusters in the test, in creation order
local allowed = {} -- allowed error patterns for each cluster
-- For each cluster that has had a fault, { from_ms, calls, last_ms }. `calls` has a list of { from_ms,
-- until_ms, site } by "NODE/APP": the periods in which a call may have returned an error. `last_ms` has the
-- time of the last call at each site.
local troubles = {}
local first, reason -- the first "error" event that was neither allowed nor tolerated, and why not

--- The tolerated errors, as a list of { key, text }. Errors that differ only in numbers have one entry.
script_errors.tolerated = core.array {}

function script_errors.track(c)
  clusters[#clusters + 1], allowed[c] = c, { table.unpack(STOP_TIMEOUTS) }
end

function script_errors.allow(c, pattern)
  table.insert(allowed[c], pattern)
end

local function matches_any(text, patterns)
  for _, pattern in ipairs(patterns) do
    if text:find(pattern) then
      return true
    end
  end
  return false
end

-- ---- explaining errors ---------------------------------------------------------------------------

-- The protocol on a socket is unknown, so any reply may be an error.
local function note_call(trouble, action)
  local calls, site = trouble.calls, action.node .. action.at
  if action.point == "before" then
    trouble.last_ms[site] = action.time_ms
  end
  if action.kind ~= "socket" and not actions.describe_failure(action) or action.is_blocking then
    return
  end
  local key, until_ms = action.node .. "/" .. action.app, action.time_ms
  if action.kind == "socket" then
    until_ms = until_ms + action.timeout_ms
  end
  calls[key] = calls[key] or {}
  table.insert(
    calls[key],
    { from_ms = math.floor(action.time_ms) - 1, until_ms = until_ms, site = site }
  )
end

--- Notes that a fault begins.
function script_errors.on_fault(c)
  if troubles[c] then
    return
  end
  troubles[c] = { from_ms = math.floor(core.now_ms()), calls = {}, last_ms = {} }
  actions.listen(c, function(action)
    note_call(troubles[c], action)
  end)
end

-- A node that has crashed or reloaded its apps starts afresh, so those faults explain nothing by themselves.
local DISTURBS_CALLS = {
  pause = true,
  host_pause = true,
  partition = true,
  host_error = true,
  host_hang = true,
  dependency_down = true,
}

local function is_explained(c, event)
  if matches_any(event.message, TRANSIENT_ERRORS) then
    return true
  end
  local since_ms = event.time_ms - AFTERMATH_MS
  for _, call in ipairs(troubles[c].calls[event.node .. "/" .. event.app] or {}) do
    if call.from_ms <= event.time_ms and call.until_ms >= since_ms then
      return true
    end
  end
  return fault_log.was_active(c, since_ms, function(entry)
    return (entry.node.id == event.node or entry.kind.hits_all)
      and entry.time_ms <= event.time_ms + 1
      and (entry.kind.call or DISTURBS_CALLS[entry.fault.fault])
  end)
end

-- A one-shot timer may have armed the next one before it failed.
local function runs_again(c, event)
  if event.where ~= "one-shot timer" then
    return matches_any(event.where, REPEATED_PLACES)
  end
  local site
  for _, call in ipairs(troubles[c].calls[event.node .. "/" .. event.app] or {}) do
    if call.from_ms <= event.time_ms then
      site = call.site
    end
  end
  return (troubles[c].last_ms[site] or 0) > event.time_ms + 1
end

-- The library blames its caller's line for an invalid argument. Modules that call back also pass errors on.
local function is_programming_error(event)
  local raiser = event.traceback:match "stack traceback:%s+%[C%]: in %a+ 'error'%s+moonkeeper/(%a+)"
  return matches_any(event.message, PROGRAMMING_ERRORS)
    or raiser
      and event.message:find "^%S+:%d+: "
      and not matches_any(raiser, { "task", "lease", "lock", "singleton" })
end

-- Any long pause can make a hook, a route or a reload callback exceed its time limit.
local function is_time_limit(event)
  if event.message:find "^[%w ']+ exceeded [%w ']*timeout_ms$" then
    return true
  end
  return matches_any(event.where, { "on_reload", "on_change" })
    and event.message:find "^timed out" ~= nil
end

local function is_after_faults(c, time_ms, margin_ms)
  return not fault_log.was_active(c, time_ms - margin_ms, function(entry)
    return entry.time_ms <= time_ms + 1
  end)
end

local function is_persistent(c, event)
  return event.previous
    and is_after_faults(c, event.previous.time_ms, 0)
    and is_after_faults(c, event.time_ms, AFTERMATH_MS)
end

-- Returns why an error that follows a fault is not tolerated, or nil.
local function find_objection(c, event)
  if event.where == "reload" then
    return "The app has rejected the option `settings`. "
  end
  if is_persistent(c, event) then
    return ("The work was still failing %d s after the faults had ended. "):format(
      AFTERMATH_MS // 1000
    )
  end
  if is_time_limit(event) then
    return nil
  end
  if is_programming_error(event) then
    return "This is a programming error. "
  end
  if not runs_again(c, event) then
    return "Nothing runs this code again. "
  end
  if not is_explained(c, event) then
    return "No call of the app had failed. "
  end
end

-- ---- judging a test ------------------------------------------------------------------------------

-- A reload returns its error to the caller, but the fault reconfigure would then test nothing.
local function is_reported_elsewhere(c, event)
  local function is_cause(entry)
    return entry.fault.fault == "reconfigure" and entry.time_ms <= event.time_ms + 1
  end
  return event.where == "reload"
    and not (
      event.message:find "^config: " and fault_log.was_active(c, event.time_ms - 1, is_cause)
    )
end

-- Returns the errors that the test has not allowed. `previous` is the last earlier one in the same place.
local function list_errors(c)
  local errors, latest = {}, {}
  for _, event in ipairs(assert(core.request("cluster_events", c.number, { name = "error" }))) do
    -- The app manager retries a failed main chunk by reloading it.
    if event.where == "reload" and latest[event.app .. "/main chunk"] then
      event.where = "main chunk"
    end
    if not is_reported_elsewhere(c, event) and not matches_any(event.message, allowed[c]) then
      local place = event.app .. "/" .. event.where
      event.previous, latest[place] = latest[place], event
      table.insert(errors, event)
    end
  end
  return errors
end

--- Call this when the faults have ended. Waits until the errors have stopped, or until one occurs too late to
--- be tolerated. The delay before a restart can double each time.
function script_errors.wait_for_recovery(c)
  while troubles[c] do
    local last = table.remove(list_errors(c))
    if not last or is_persistent(c, last) then
      return
    end
    local gap_ms = last.previous and math.min(last.time_ms - last.previous.time_ms, AFTERMATH_MS)
      or 0
    local quiet_ms = last.where:find "timer$" and TIMER_QUIET_MS or 2 * gap_ms + QUIET_MS
    local remaining_ms = last.time_ms + quiet_ms - core.now_ms()
    if remaining_ms < 1 or fault_log.was_active(c, math.huge) then
      return
    end
    core.notify("scenario_extend", remaining_ms)
    core.sleep(remaining_ms)
  end
end

-- Examines a cluster's script errors. The cluster must still be open. Returns true if the test has failed.
function script_errors.collect(c)
  local is_listed = {}
  for _, event in ipairs(list_errors(c)) do
    local text = ("%s (%s)"):format(event.message:match "^[^\n]*", event.where)
    local key = (text:match "^%S+:%d+:" or "") .. text:gsub("%x*%d%x*", "0")
    local objection = ""
    if troubles[c] and event.time_ms >= troubles[c].from_ms then
      objection = find_objection(c, event)
    end
    if objection and not first then
      first, reason = event, objection
    end
    if not objection and not is_listed[key] then
      table.insert(script_errors.tolerated, { key = key, text = text })
    end
    is_listed[key] = true
  end
  return first ~= nil
end

local function describe(event)
  return (
    'uncaught error in app "%s" on n%d at %.3f s (%s): %s\n%s%s'
    .. "If the error is expected, call c:allow_errors(pattern)."
  ):format(
    event.app,
    event.node,
    event.time_ms / 1000,
    event.where,
    event.message,
    event.traceback ~= "" and event.traceback .. "\n" or "",
    reason
  )
end

-- Returns the final report of a test. If the test has already failed, the report contains both the
-- original failure message and the script error, which is often the cause of the failure.
function script_errors.amend(report)
  for _, c in ipairs(clusters) do
    if not c.closed then
      script_errors.collect(c)
    end
  end
  if not first then
    return report
  end
  if report.outcome ~= "failed" then
    return { outcome = "failed", message = describe(first) }
  end
  report.message = report.message .. "\n" .. describe(first)
  return report
end

return script_errors
