-- Faults during the import of the records of release 0.3 lose nothing and repeat nothing.
local t = require "moonkeeper.test"
local old_jobs = require "lib.old_jobs"

t.it("the records of cron and tasks are imported once", function()
  local c <close> = old_jobs.cluster()
  -- The apps cannot begin before the exploration does.
  for id = 1, c.n do c:isolate(id) end
  old_jobs.start_apps(c)
  c:heal()
  c:explore { for_ms = 5000, runs = 160, exclude = { "clock_step" } }
  old_jobs.check(c)
end, { modes = { "sim" }, timeout_ms = 900000 })
