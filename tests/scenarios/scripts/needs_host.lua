-- An app whose main chunk fails on the nodes for which the key "broken/APP/NODE" is set.
local mk = require "moonkeeper"

local key = ("broken/%s/%s"):format(mk.info().app, mk.info().id)

while true do
  mk.task.sleep(mk.config.get("check_ms", 500))
  assert(not mk.kv.get(key), "rejected")
end
