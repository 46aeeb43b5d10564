-- Runs a daemon on the leader. Bug: a former leader stops the daemon only when it hears of its
-- successor.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

if is_corrected then
  mk.while_leader("daemon", function()
    mk.exec.run { "daemon" }
  end)
  return
end

local wanted = mk.task.channel(16)
mk.on("leader_elected", function(ev)
  wanted:send(ev.is_self)
end)
mk.task.spawn(function()
  local daemon
  while true do
    local is_leader = wanted:recv()
    if daemon then
      daemon:cancel()
    end
    daemon = is_leader and mk.task.spawn(mk.exec.run, { "daemon" })
  end
end)
