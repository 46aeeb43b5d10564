-- Leader-only work that releases the leadership on every node except `keeper`.
local mk = require "moonkeeper"

local returned_holder
mk.timer.every(500, function()
  if returned_holder and mk.info().id ~= mk.config.get "keeper" then
    returned_holder:release()
  end
end)

mk.while_leader("work", function(holder)
  mk.emit "releaser.started"
  if mk.config.get "returns" then
    returned_holder = holder
    return
  end
  mk.task.defer(function()
    mk.task.sleep(mk.config.get("cleanup_ms", 0))
  end)
  mk.task.sleep(mk.config.get("work_ms", 0))
  if mk.info().id ~= mk.config.get "keeper" then
    holder:release()
  end
  mk.task.sleep(math.huge)
end)
