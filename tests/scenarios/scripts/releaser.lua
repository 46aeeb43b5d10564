-- Leader-only work that releases the leadership on every node except `keeper`.
local mk = require "moonkeeper"

mk.while_leader("work", function(holder)
  mk.emit "releaser.started"
  mk.task.defer(function() mk.task.sleep(mk.config.get("cleanup_ms", 0)) end)
  mk.task.sleep(mk.config.get("work_ms", 0))
  if mk.info().id ~= mk.config.get "keeper" then holder:release() end
  mk.task.sleep(math.huge)
end)
