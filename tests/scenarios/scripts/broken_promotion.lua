-- A successor of state_reporter.lua whose hook always fails.
local mk = require "moonkeeper"

mk.on("leader_ready", function()
  error "a typo"
end)
