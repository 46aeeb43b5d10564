local mk = require "moonkeeper"

local function run()
  pcall(mk.task.sleep, 1000)
  mk.task.spawn_daemon(run)
end

mk.task.spawn_daemon(run)
