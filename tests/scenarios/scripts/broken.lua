-- Registers hooks and tasks and then fails, to test the rollback of a reload.
local mk = require "moonkeeper"

mk.on("commit", function() mk.kv.set("broken", true) end, { name = "seen" })
mk.while_leader("worker", function() mk.kv.set("broken", true) end)
mk.task.spawn(function() mk.kv.set("broken", true) end)
mk.task.sleep(50)
error("broken on purpose")
