-- Runs the kind "work" in the queues "a" and "b". The key "order" removes it from "a" or from both.
local mk = require "moonkeeper"

local a, b = mk.queue "a", mk.queue "b"
local work = {
  retries = 0,
  run = function(args)
    if args[1] == "failing" then
      return nil, "bad task"
    end
  end,
}
a:define("work", work)
b:define("work", work)

mk.timer.every(1000, function()
  local order = mk.kv.get("order", { read = "local" }) or ""
  a:define("work", not order:find "^remove" and work or nil)
  if order == "remove both" then
    b:define("work", nil)
  end
  mk.metrics.gauge("has_record"):set(a.kinds.records.work and 1 or 0)
end)
