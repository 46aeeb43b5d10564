-- Registers call handlers for messages.lua.
local mk = require "moonkeeper"

local messages, slow_left = mk.array {}, 0

mk.cluster.handle("seen", function()
  return { messages = messages, slow_left = slow_left }
end)

mk.cluster.handle("echo", function(payload, from)
  return { payload = payload, from = from, by = mk.info().id }
end)
mk.cluster.handle("fail", function()
  error("injected failure")
end)
mk.cluster.handle("refuse", function()
  return mk.kv.set("refused", 1, { if_version = 5 })
end)
mk.cluster.handle("later", function()
  mk.task.spawn(function()
    mk.task.sleep(100)
    mk.emit("my.later")
  end)
  return "accepted"
end)
mk.on("my.later", function()
  messages[#messages + 1] = { topic = "later" }
end)
mk.cluster.handle("slow", function(ms)
  mk.task.defer(function()
    slow_left = slow_left + 1
  end)
  mk.task.sleep(ms)
  return "done"
end)
mk.cluster.handle("large", function(size)
  return ("x"):rep(size)
end)
mk.cluster.handle("bulk", function() end)
