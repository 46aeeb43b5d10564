-- Reports the problem that a test has stored under problem/NODE. The value is its severity.
local mk = require "moonkeeper"

mk.health.monitor(function()
  local severity = mk.kv.get("problem/" .. mk.info().id, { read = "local" })
  return { p = severity and { severity = severity, cause = "broken", remedy = "Repair it" } }
end, { prefix = "problem/" })
