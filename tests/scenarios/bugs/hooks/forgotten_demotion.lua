-- Makes the leader's database the primary. Bug: a restarted node has forgotten its promotion.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

local is_primary = false

mk.on("leader_ready", function()
  is_primary = true
  mk.exec.run({ "set", "primary" }, { timeout_ms = 5000, check = true })
end)

mk.on("step_down", function()
  if is_primary or is_corrected then
    mk.exec.run({ "set", "replica" }, { timeout_ms = 5000, check = true })
    is_primary = false
  end
end)
