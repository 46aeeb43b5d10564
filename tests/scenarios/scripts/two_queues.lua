-- Runs the kind "work" in the queues "a" and "b". The key "order" removes it from "a", or defines it again.
local mk = require "moonkeeper"

local a, b = mk.queue "a", mk.queue "b"
local work = { retries = 0, run = function(args)
  if args[1] == "failing" then return nil, "bad task" end
end }
a:define("work", work)
b:define("work", work)

mk.timer.every(1000, function()
  a:define("work", mk.kv.get("order", { read = "local" }) ~= "remove" and work or nil)
  mk.metrics.gauge("has_record"):set(a.kinds.records.work and 1 or 0)
end)
