-- Backups never overlap, and a scheduled backup is taken and recorded despite faults.
local t = require "moonkeeper.test"
local cron = require "lib.cron"
local wait_healthy = require "lib.wait_healthy"

local FILE = "/backups/test-20240101T120000Z-7.backup"

t.it("bundled:backup takes a scheduled backup", function()
  local c <close> = t.cluster {
    scripts = { "bundled:backup" },
    heartbeat_ms = 300,
    config = { directory = "/backups", schedule = "0 12 * * *" },
  }
  c:program("sh", { run_ms = 2000, stdout = FILE .. "\n" })
  c:set_wall(nil, cron.time "2024-01-01 12:00" - 10000)
  c:start()
  c:run_for(5000) -- The initial backup completes.
  c:explore { for_ms = 20000 }
  c:run_until(function()
    c:run_for(1000)
    local last = c:query("kv", "get", { key = "backup/last" })
    return last and last.value and (last.value.completed or 0) >= 2
  end, 10 * cron.MINUTE, "the backup is recorded")
  c:check_no_overlap { program = "sh" }
  wait_healthy(c, 2 * cron.MINUTE)
end, { modes = { "sim" }, timeout_ms = cron.HOUR })
