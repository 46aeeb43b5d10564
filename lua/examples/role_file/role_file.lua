-- Tells each host whether it leads, in files/role in the node's data directory. After a crash, the
-- file is stale until the node has rejoined, so two hosts can both say `leader`.
--
--   moonkeeper apps deploy role_file role_file.lua
local mk = require "moonkeeper"

local function publish(role)
  assert(mk.fs.write("role", role .. "\n"))
end

mk.on("leader_elected", function(ev)
  if ev.is_self then
    publish "leader"
  end
end)
mk.on("step_down", function() -- also when the app starts on a follower
  publish "follower"
end)
