-- Waits for a process while the app stops, when nothing monitors the process any longer.
local mk = require "moonkeeper"

mk.task.spawn_daemon(function()
  local process = assert(mk.exec.spawn { "job" })
  mk.task.defer(function()
    local _, err = process:wait(1000)
    mk.emit("job.waited", { code = err and err.code })
  end)
  process:wait()
end)
