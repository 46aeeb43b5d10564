-- Has one function that fails while the program "dependency" does. The setting `use` selects its
-- kind.
local mk = require "moonkeeper"

local config = mk.config.declare { use = { type = "string" } }
local calls = 0

local function call_dependency()
  calls = calls + 1
  assert(assert(mk.exec.run { "dependency" }).code == 0, ("call %d has failed"):format(calls))
  return true
end

if config.use == "check" then
  mk.singleton("primary", function() end, { check = call_dependency })
elseif config.use == "hook" then
  mk.on("leader_elected", call_dependency)
elseif config.use == "timer" then
  mk.timer.every(1000, call_dependency)
elseif config.use == "follow" then
  mk.task.spawn(mk.kv.follow, "none/", call_dependency)
elseif config.use == "subscription" then
  mk.kv.subscribe("ship", "orders/", call_dependency)
  assert(mk.kv.set("orders/1", true))
end

mk.timer.after(30000, function()
  assert(not mk.kv.get "unrelated", "an unrelated error")
end)
