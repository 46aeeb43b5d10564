-- The leader mounts a volume and then uses it. Bug: it continues if the mount has failed.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.while_leader("writer", function()
  mk.exec.run({ "set", "mounted" }, { timeout_ms = 5000, check = is_corrected })
  while true do
    mk.exec.run({ "write" }, { timeout_ms = 5000 })
    mk.kv.set("written", true)
    mk.task.sleep(500)
  end
end)
