-- Explores a daily job without simulating the idle hours. Run `moonkeeper test .` in this
-- directory.
local t = require "moonkeeper.test"
local MIDNIGHT_MS = 1704067200000 -- 2024-01-01 in UTC

t.it("the nightly backup completes", function()
  local job = {
    name = "backup",
    schedule = "0 0 * * *",
    argv = { "backup" },
    retries = 10,
    retry_ms = 30000,
  }
  local c <close> = t.cluster { scripts = { "bundled:cron" }, config = { jobs = { job } } }
  c:program("backup", { run_ms = 3000 })
  c:set_wall(nil, MIDNIGHT_MS - 10000)
  c:start()
  c:run_for(8000) -- Let the leader store the job before it is due.
  c:explore { for_ms = 8000, runs = 32 }
  c:run_until(function()
    c:run_for(1000)
    local last = table.remove(c:programs "backup")
    return last and last.code == 0
  end, 600000, "a backup succeeds")
  c:check_no_overlap { program = "backup" }
end, { timeout_ms = 700000 })
