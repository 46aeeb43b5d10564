-- Takes load_ms to load, and keeps its work running for stop_ms after it has been told to stop.
local mk = require "moonkeeper"

local topic, stop_ms = mk.config.get("topic", false), mk.config.get("stop_ms", 0)
if topic then
  mk.cluster.handle(topic, function() end)
end
mk.task.sleep(mk.config.get("load_ms", 0))

mk.while_leader("work", function()
  mk.task.defer(function()
    mk.task.sleep(stop_ms)
  end)
  mk.task.sleep(3600000)
end, { grace_ms = stop_ms + 1000 })
