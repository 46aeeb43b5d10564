-- An app whose main chunk fails on whichever node leads, once the key "fails" is set.
local mk = require "moonkeeper"

while true do
  mk.task.sleep(1000)
  assert(not (mk.raft.is_leader() and mk.kv.get "fails"), "rejected")
end
