-- Starts as many programs as an app may have. See lib/process_slots.lua.
local mk = require "moonkeeper"

mk.on("filler.start", function()
  repeat
  until not mk.exec.spawn({ "hog" }, { stdout = "drop", stderr = "drop" })
  mk.task.event():wait()
end, { timeout_ms = 0 })
