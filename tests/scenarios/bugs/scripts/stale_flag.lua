-- Runs a program on the holder of a singleton. Bug: a former holder keeps running it.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

local holder

mk.singleton("sync", function(held)
  holder = held
end)

mk.timer.every(2000, function()
  if holder and (not is_corrected or holder:is_valid()) then
    mk.exec.run { "sync" }
  end
end)
