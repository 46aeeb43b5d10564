-- Asks every second for a transfer to the node `preferred`, or to any node. With `takes`, that node
-- asks instead of the leader.
local mk = require "moonkeeper"

local function transfer(target)
  local leader, err = mk.raft.transfer_leadership(target)
  if not leader then
    mk.emit("resigner.refused", { code = err.code, message = err.message })
  end
  return leader
end

mk.timer.every(1000, function()
  if mk.config.get "takes" then
    if mk.config.get("preferred", mk.info().id) == mk.info().id then
      transfer(mk.info().id)
    end
  elseif mk.raft.is_leader() and mk.info().id ~= mk.config.get "keeper" then
    transfer(mk.config.get "preferred")
  end
end)

mk.on("shutdown", function()
  mk.task.sleep(mk.config.get "shutdown_ms" or 0)
end)
