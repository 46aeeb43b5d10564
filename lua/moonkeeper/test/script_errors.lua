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
local QUIET_MS = 5000 -- least time without errors after which work has recovered

-- Injected faults can make a correct script exceed the time limits for stopping a task.
local STOP_TIMEOUTS = { "^killed: did not exit in time", "^killed: deferred functions timed out",
  "^child processes did not stop in time" }

-- The places of errors after which moonkeeper runs the same code again.
local REPEATED_PLACES = { "^while_leader ", "^singleton ", "^subscription ", "^timer$", "^route ",
  "^handler ", "^health monitor", "^main chunk" }

-- The errors that a fault can cause in a correct call to moonkeeper.
local TRANSIENT_ERRORS = { "fenced: ", "not_leader: ", "outcome_unknown: ", "shutdown: ", "timeout: ",
  "unreachable: " }

-- The messages of Lua and of moonkeeper's argument checks for a mistake in the program.
local PROGRAMMING_ERRORS = { "attempt to [%a ]+ a [%w_.]+ value", "attempt to compare ",
  "attempt to perform 'n", "attempt to divide by zero", "attempt to %a+ a '%a+' with", "attempt to yield ",
  "bad argument #", "on bad self", "has no integer representation", "index is nil", "index is NaN",
  "'for' %a+", "stack overflow", "non%-closable value", "malformed pattern", "invalid conversion '",
  "invalid order function", "in table for 'concat'", "module '.-' not found", "not enough memory",
  "exceeded the CPU", "unknown option '", ":%d+: [%w_.]+%b(): .* must be ",
  ":%d+: [%w_]+ must be an? .*, got " }

local script_errors = {}

local clusters = {} -- all clusters in the test, in creation order
local allowed = {}  -- allowed error patterns for each cluster
-- For each cluster that has had a fault, { from_ms, calls }. `calls` has a list of { from_ms, until_ms } by
-- "NODE/APP": the periods in which a call may have returned an error.
local troubles = {}
local first, reason -- the first "error" event that was neither allowed nor tolerated, and why not

--- The tolerated errors, as a list of { key, text }. Errors that differ only in numbers have one entry.
script_errors.tolerated = core.array {}

function script_errors.track(c)
  clusters[#clusters + 1], allowed[c] = c, { table.unpack(STOP_TIMEOUTS) }
end

function script_errors.allow(c, pattern) table.insert(allowed[c], pattern) end

local function matches_any(text, patterns)
  for _, pattern in ipairs(patterns) do
    if text:find(pattern) then return true end
  end
  return false
end

-- ---- explaining errors ---------------------------------------------------------------------------

-- The protocol on a socket is unknown, so any reply may be an error.
local function note_call(calls, action)
  if action.kind ~= "socket" and not actions.describe_failure(action) or action.is_blocking then return end
  local key, until_ms = action.node .. "/" .. action.app, action.time_ms
  if action.kind == "socket" then until_ms = until_ms + action.timeout_ms end
  calls[key] = calls[key] or {}
  table.insert(calls[key], { from_ms = math.floor(action.time_ms) - 1, until_ms = until_ms })
end

--- Notes that a fault begins.
function script_errors.on_fault(c)
  if troubles[c] then return end
  troubles[c] = { from_ms = math.floor(core.now_ms()), calls = {} }
  actions.listen(c, function(action) note_call(troubles[c].calls, action) end)
end

-- A node that has crashed or reloaded its apps starts afresh, so those faults explain nothing by themselves.
local DISTURBS_CALLS = { pause = true, host_pause = true, partition = true, host_error = true,
  host_hang = true }

local function is_explained(c, event)
  if matches_any(event.message, TRANSIENT_ERRORS) then return true end
  local since_ms = event.time_ms - AFTERMATH_MS
  for _, call in ipairs(troubles[c].calls[event.node .. "/" .. event.app] or {}) do
    if call.from_ms <= event.time_ms and call.until_ms >= since_ms then return true end
  end
  return fault_log.was_active(c, since_ms, function(entry)
    return entry.node.id == event.node and entry.time_ms <= event.time_ms + 1
      and (entry.kind.call or DISTURBS_CALLS[entry.fault.fault])
  end)
end

-- Any long pause can make a hook, a route or a reload callback exceed its time limit.
local function is_time_limit(event)
  if event.message:find "^[%w ']+ exceeded [%w ']*timeout_ms$" then return true end
  return matches_any(event.where, { "on_reload", "on_change" }) and event.message:find "^timed out" ~= nil
end

local function is_after_faults(c, time_ms, margin_ms)
  return not fault_log.was_active(c, time_ms - margin_ms, function(entry)
    return entry.time_ms <= time_ms + 1
  end)
end

-- Returns why an error that follows a fault is not tolerated, or nil. `previous` is its last occurrence.
local function find_objection(c, event, previous)
  if previous and is_after_faults(c, previous.time_ms, 0)
    and is_after_faults(c, event.time_ms, AFTERMATH_MS) then
    return ("The work was still failing %d s after the faults had ended. "):format(AFTERMATH_MS // 1000)
  end
  if is_time_limit(event) then return nil end
  if matches_any(event.message, PROGRAMMING_ERRORS) then return "This is a programming error. " end
  if not matches_any(event.where, REPEATED_PLACES) then return "Nothing runs this code again. " end
  if not is_explained(c, event) then return "No call of the app had failed. " end
end

-- ---- judging a test ------------------------------------------------------------------------------

-- Returns the errors that the test has not allowed. A reload returns its error to the caller.
local function list_errors(c)
  local errors = {}
  for _, event in ipairs(assert(core.request("cluster_events", c.number, { name = "error" }))) do
    if event.where ~= "reload" and not matches_any(event.message, allowed[c]) then
      table.insert(errors, event)
    end
  end
  return errors
end

--- Call this when the faults have ended. Waits until the errors have stopped, or until one occurs too late to
--- be tolerated. The delay before a restart can double each time.
function script_errors.wait_for_recovery(c)
  while troubles[c] do
    local errors = list_errors(c)
    local last, before = errors[#errors], errors[#errors - 1]
    if not last or is_after_faults(c, last.time_ms, AFTERMATH_MS) then return end
    local gap_ms = before and math.min(last.time_ms - before.time_ms, AFTERMATH_MS) or 0
    local remaining_ms = last.time_ms + 2 * gap_ms + QUIET_MS - core.now_ms()
    if remaining_ms < 1 or fault_log.was_active(c, math.huge) then return end
    core.notify("scenario_extend", remaining_ms)
    core.sleep(remaining_ms)
  end
end

-- Examines a cluster's script errors. The cluster must still be open. Returns true if the test has failed.
function script_errors.collect(c)
  local latest = {}
  for _, event in ipairs(list_errors(c)) do
    local text = ("%s (%s)"):format(event.message:match "^[^\n]*", event.where)
    local key = (text:match "^%S+:%d+:" or "") .. text:gsub("%x*%d%x*", "0")
    local objection = ""
    if troubles[c] and event.time_ms >= troubles[c].from_ms then
      objection = find_objection(c, event, latest[key])
    end
    if objection and not first then first, reason = event, objection end
    if not objection and not latest[key] then
      table.insert(script_errors.tolerated, { key = key, text = text })
    end
    latest[key] = event
  end
  return first ~= nil
end

local function describe(event)
  return ('uncaught error in app "%s" on n%d at %.3f s (%s): %s\n%s%s'
    .. "If the error is expected, call c:allow_errors(pattern)."):format(event.app, event.node,
    event.time_ms / 1000, event.where, event.message, event.traceback ~= "" and event.traceback .. "\n" or "",
    reason)
end

-- Returns the final report of a test. If the test has already failed, the report contains both the
-- original failure message and the script error, which is often the cause of the failure.
function script_errors.amend(report)
  for _, c in ipairs(clusters) do
    if not c.closed then script_errors.collect(c) end
  end
  if not first then return report end
  if report.outcome ~= "failed" then return { outcome = "failed", message = describe(first) } end
  report.message = report.message .. "\n" .. describe(first)
  return report
end

return script_errors
