-- Closes a host's database while it has no quorum. Bug: a restarted node does not open it again.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

local is_closed = false

mk.on("quorum_lost", function()
  is_closed = true
  mk.exec.run({ "set", "closed" }, { timeout_ms = 5000, check = true })
end)

mk.on("quorum_regained", function()
  if is_closed or is_corrected then
    mk.exec.run({ "set", "open" }, { timeout_ms = 5000, check = true })
    is_closed = false
  end
end)
