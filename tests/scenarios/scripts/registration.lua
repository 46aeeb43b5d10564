-- Registers the leader with external systems and deregisters it in a deferred function.
local mk = require "moonkeeper"

mk.while_leader("registration", function()
  mk.task.defer(function()
    assert(mk.exec.run { "registry", "del" })
    assert(mk.http.post "http://registry.example/released")
  end)
  assert(mk.exec.run { "registry", "add" })
  mk.task.sleep(math.huge)
end)
