-- Tests the production settings; check.sh runs it. If the job references a secret, supply a value:
-- config = t.settings("production.lua", { ["/etc/moonkeeper/report.key"] = "sesame" })
local t = require "moonkeeper.test"

t.it("the report runs on the hour", function()
  local c <close> = t.cluster { scripts = { "bundled:cron" }, config = "production.lua" }
  c:program("report", { run_ms = 1000 })
  c:set_wall(nil, 1704067200000 - 10000) -- 10 s before 2024-01-01
  c:start()
  c:run_for(15000)
  t.eq(#c:programs "report", 1)
end)
