-- Fails a test in which a script raised an uncaught error that the test did not allow. The failure is
-- recorded after the test has ended, so pcall cannot suppress it.
local core = require "moonkeeper.core"

local script_errors = {}

-- Injected faults can make a correct script exceed the time limits for stopping a task.
local STOP_TIMEOUTS = { "^killed: did not exit in time", "^killed: deferred functions timed out",
  "^child processes did not stop in time" }

-- The codes of errors that a fault can cause in a correct call.
local TRANSIENT_CODES = { "fenced", "not_leader", "outcome_unknown", "shutdown", "timeout", "unreachable" }

local clusters = {} -- all clusters in the test, in creation order
local allowed = {}  -- allowed error patterns for each cluster
local is_faulty = {} -- set of the clusters in which transient errors are allowed
local first         -- first "error" event that was not allowed

function script_errors.track(c)
  clusters[#clusters + 1], allowed[c] = c, { table.unpack(STOP_TIMEOUTS) }
end

function script_errors.allow(c, pattern) table.insert(allowed[c], pattern) end

-- Allows transient errors in while_leader and singleton functions. Raising one is the documented way to have
-- such a function restarted. Also allows hooks and callbacks to time out, which any long pause can cause.
function script_errors.allow_transient(c) is_faulty[c] = true end

local function is_transient(event)
  if event.message:find "^timed out" or event.message:find "exceeded .*timeout_ms$" then return true end
  if not event.where:find "^while_leader " and not event.where:find "^singleton " then return false end
  for _, code in ipairs(TRANSIENT_CODES) do
    if event.message:find("%f[%w_]" .. code .. ": ") then return true end
  end
  return false
end

local function is_allowed(c, event)
  if is_faulty[c] and is_transient(event) then return true end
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
