-- Has a daemon, and a task that is still unwinding after its parent has ended. See
-- cancellation.lua.
local mk = require "moonkeeper"

local function wait_for_cancellation(name, cleanup_ms)
  mk.task.defer(function()
    mk.task.sleep(cleanup_ms)
    mk.emit("orphan.stopped", { task = name })
  end)
  mk.task.event():wait()
end

mk.task.spawn_daemon(wait_for_cancellation, "daemon", 0)
mk.task.spawn(function()
  mk.task.spawn(wait_for_cancellation, "orphan", 1000)
  mk.task.event():wait()
end)
