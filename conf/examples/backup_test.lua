-- Tests settings of bundled:backup on a simulated cluster. To test your own, replace `settings`
-- with the name of their file. Run `moonkeeper test backup_test.lua` in this directory.
local t = require "moonkeeper.test"

local settings = {
  directory = "/var/backups/moonkeeper",
  schedule = "30 2 * * *",
  tz = "Europe/Berlin",
  keep = 14,
  argv = { "rclone", "rcat", "store:backups/{name}" }, -- optional
}

t.it("uploads the first backup", function()
  local c <close> = t.cluster { scripts = { "bundled:backup" }, config = settings }
  c:program("sh", { run_ms = 100, stdout = "/var/backups/moonkeeper/a.backup\n" })
  c:program("rclone", { run_ms = 100 })
  c:start()
  c:run_until(function()
    return #c:programs "rclone" == 1
  end, 60000)
  t.match(c:programs("rclone")[1].arguments, "rcat store:backups/a.backup")
end)
