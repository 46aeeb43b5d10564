-- Defines a kind within exclusive work that soon returns.
local mk = require "moonkeeper"

local function define()
  mk.queue("jobs"):define("job", function() end)
end

if mk.config.get "has_queue" then
  mk.queue("jobs"):define {}
end
if mk.config.get "has_lock" then
  mk.task.spawn(mk.lock.with, "lock", function()
    define()
    mk.task.sleep(1000)
  end)
else
  mk.while_leader("work", define)
end
