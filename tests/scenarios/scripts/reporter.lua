-- Reports the problem that a test has stored under problem/NODE. The value is its severity. Fails
-- to load if the key unloadable/NODE exists.
local mk = require "moonkeeper"

assert(not mk.kv.get("unloadable/" .. mk.info().id, { read = "local" }), "the app is broken")

mk.health.monitor(function()
  local severity = mk.kv.get("problem/" .. mk.info().id, { read = "local" })
  return { p = severity and { severity = severity, cause = "broken", remedy = "Repair it" } }
end, { prefix = "problem/" })
