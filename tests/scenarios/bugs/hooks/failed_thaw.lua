-- Closes a host's database while it has no quorum. Bug: nothing repeats a failed attempt to open
-- it.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.on("quorum_lost", function()
  mk.exec.run({ "set", "closed" }, { timeout_ms = 5000, check = true })
end)

mk.on("quorum_regained", function()
  mk.exec.run({ "set", "open" }, { timeout_ms = 5000, check = is_corrected })
end)
