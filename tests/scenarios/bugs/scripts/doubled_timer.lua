-- Runs a program periodically on each node. Bug: every change of a setting starts another timer.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

local timer

local function start(settings)
  if timer and is_corrected then
    timer:cancel()
  end
  timer = mk.timer.every(settings.period_ms or 2000, function()
    mk.exec.run { "sync" }
  end)
end

start {}
mk.config.on_change(start)
