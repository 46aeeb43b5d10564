-- A deliberately incorrect script that starts and stops a process on election events, which an
-- isolated or paused leader does not receive. It verifies that the chaos tests detect overlaps.
local mk = require "moonkeeper"

local elected, over = mk.task.event(), mk.task.event()

mk.on("leader_elected", function(ev)
  if not ev.is_self then return over:set() end
  over:clear()
  elected:set()
end)

mk.on("leader_lost", function() over:set() end)

while true do
  elected:wait()
  elected:clear()
  local process = assert(mk.exec.spawn({ "worker" }, {}))
  over:wait()
  process:kill()
end
