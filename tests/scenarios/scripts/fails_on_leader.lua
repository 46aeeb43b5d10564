-- An app whose main chunk fails on whichever node leads, once the key "fails" is set.
local mk = require "moonkeeper"

-- This work does not count as healthy, because it restarts with the app.
mk.while_leader("idle", function()
  mk.task.sleep(math.huge)
end)

while true do
  mk.task.sleep(1000)
  assert(not (mk.raft.is_leader() and mk.kv.get "fails"), "rejected")
end
