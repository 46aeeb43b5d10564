-- Asks for a transfer every second: to the node `preferred`, to itself with `takes`, or else to any node.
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
    transfer(mk.info().id)
  elseif mk.raft.is_leader() and mk.info().id ~= mk.config.get "keeper" then
    transfer(mk.config.get "preferred")
  end
end)

mk.on("shutdown", function()
  mk.task.sleep(mk.config.get "shutdown_ms" or 0)
end)
