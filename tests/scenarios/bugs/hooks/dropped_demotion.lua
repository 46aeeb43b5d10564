-- Makes the leader's database the primary. Bug: a demotion that cannot start counts as done.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.on("leader_ready", function()
  mk.exec.run({ "set", "primary" }, { timeout_ms = 5000, check = true })
end)

mk.on("step_down", function()
  local result = mk.exec.run({ "set", "replica" }, { timeout_ms = 5000 })
  if result or is_corrected then
    assert(result and result.code == 0, "cannot demote the database")
  end
end)
