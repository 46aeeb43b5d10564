-- Makes the leader's database the primary. Bug: a demotion can overtake a promotion that is being
-- prepared.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

local function promote()
  repeat
    local result = mk.exec.run({ "prepare" }, { timeout_ms = 5000 })
  until result and result.code == 0
  repeat
    local result = mk.exec.run({ "set", "primary" }, { timeout_ms = 5000 })
  until result and result.code == 0
end

mk.on("role_change", function(ev)
  if ev.to ~= "leader" then
    mk.exec.run({ "set", "replica" }, { timeout_ms = 5000, check = true })
  elseif is_corrected then
    promote()
  else
    mk.task.spawn_daemon(promote)
  end
end)
