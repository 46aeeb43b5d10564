-- Assigns a virtual address to the leader and releases it in a deferred function.
local mk = require "moonkeeper"

mk.while_leader("address", function()
  mk.task.defer(function()
    assert(mk.exec.run { "address", "del" })
    assert(mk.http.post "http://switch.example/released")
  end)
  assert(mk.exec.run { "address", "add" })
  mk.task.sleep(math.huge)
end)
