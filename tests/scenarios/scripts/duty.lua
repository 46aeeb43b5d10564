-- Writes the leader's ID and the duration of its leadership, in hours, to the key-value store.
local mk = require "moonkeeper"
mk.while_leader("duty", function()
  mk.kv.set("duty", mk.info().id)
  local hours = 0
  mk.timer.every(3600 * 1000, function()
    hours = hours + 1
    mk.kv.set("hours", hours)
  end)
  while true do
    mk.task.sleep(mk.config.get("pause_ms", 60000))
  end
end)
