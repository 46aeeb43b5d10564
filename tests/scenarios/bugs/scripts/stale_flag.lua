-- Runs a program on the holder of a singleton. Bug: a former holder keeps running it.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

local is_holder = false

mk.singleton("sync", function()
  is_holder = true
  if is_corrected then mk.task.defer(function() is_holder = false end) end
  while true do mk.task.sleep(60000) end
end)

mk.timer.every(2000, function()
  if is_holder then mk.exec.run { "sync" } end
end)
