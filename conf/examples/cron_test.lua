-- Tests settings of bundled:cron on a simulated cluster. To test your own, replace `settings`
-- with the name of their file. Run `moonkeeper test cron_test.lua` in this directory.
local t = require "moonkeeper.test"

local settings = {
  jobs = {
    {
      name = "backup",
      schedule = "30 2 * * *",
      tz = "Europe/Berlin",
      argv = { "/usr/local/bin/backup", "--for", "{slot}" },
      timeout_ms = 3600000,
      retries = 2,
      retry_ms = 60000,
    },
    { name = "report", schedule = "0 8 * * mon-fri", argv = { "report" }, missed = "skip" },
  },
}

t.it("runs the backup at 02:30 in Berlin", function()
  local c <close> = t.cluster { scripts = { "bundled:cron" }, config = settings }
  c:program("/usr/local/bin/backup", { run_ms = 1000 })
  c:set_wall(nil, 1767230990000) -- 2026-01-01 01:29:50 UTC
  c:start()
  c:run_for(20000)
  t.eq(#c:programs "/usr/local/bin/backup", 1)
end)
