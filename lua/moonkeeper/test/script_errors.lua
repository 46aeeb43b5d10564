-- Fails a test in which a script raised an uncaught error that the test did not allow. The failure is
-- recorded after the test has ended, so pcall cannot suppress it.
local core = require "moonkeeper.core"
local names = require "moonkeeper.names"

local script_errors = {}

-- Injected faults can make a correct script exceed the time limits for stopping a task.
local STOP_TIMEOUTS = { "^killed: did not exit in time", "^killed: deferred functions timed out",
  "^child processes did not stop in time" }

-- The codes of errors that a fault can cause in a correct call.
local TRANSIENT_CODES = { "fenced", "not_leader", "outcome_unknown", "shutdown", "timeout", "unreachable" }

local clusters = {} -- all clusters in the test, in creation order
local allowed = {}  -- allowed error patterns for each cluster
local faulty_ms = {} -- for each cluster, the time from which transient errors are allowed
local first         -- first "error" event that was not allowed

function script_errors.track(c)
  clusters[#clusters + 1], allowed[c] = c, { table.unpack(STOP_TIMEOUTS) }
end

function script_errors.allow(c, pattern) table.insert(allowed[c], pattern) end

-- Allows the errors that a fault causes in a correct script, from the time of that fault on.
function script_errors.allow_transient(c, from_ms) faulty_ms[c] = faulty_ms[c] or from_ms end

-- Raising an error is the documented way to have a while_leader or singleton function restarted. Any long
-- pause can make a hook, a route or a reload callback exceed its time limit.
local function is_transient(event)
  if event.message:find "^[%w ']+ exceeded [%w ']*timeout_ms$" then return true end
  if event.where:find "on_reload" or event.where:find "on_change" then
    return event.message:find "^timed out" ~= nil
  end
  if not event.where:find "^while_leader " and not event.where:find "^singleton " then return false end
  local code = event.message:gsub("^%S+:%d+: ", ""):match "^([%w_]+): "
  return names.is_one_of(code, TRANSIENT_CODES)
end

local function is_allowed(c, event)
  if faulty_ms[c] and event.time_ms >= faulty_ms[c] and is_transient(event) then return true end
  if event.where == "reload" then return true end -- The reload returns this error to its caller.
  for _, pattern in ipairs(allowed[c]) do
    if event.message:find(pattern) then return true end
  end
  return false
end

-- Examines a cluster's script errors. The cluster must still be open. Returns true if the test has failed.
function script_errors.collect(c)
  for _, event in ipairs(assert(core.request("cluster_events", c.number, { name = "error" }))) do
    if not first and not is_allowed(c, event) then first = event end
  end
  return first ~= nil
end

local function describe(event)
  return ('uncaught error in app "%s" on n%d at %.3f s (%s): %s\n%s'
    .. "If the error is expected, call c:allow_errors(pattern)."):format(event.app, event.node,
    event.time_ms / 1000, event.where, event.message, event.traceback ~= "" and event.traceback .. "\n" or "")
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
