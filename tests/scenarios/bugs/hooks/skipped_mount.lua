-- The holder mounts a volume and then uses it. Bug: after a failed mount, a host never tries again.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

local has_tried = false

mk.singleton("writer", function()
  if not has_tried or is_corrected then
    has_tried = true
    mk.exec.run({ "set", "mounted" }, { timeout_ms = 5000, check = true })
  end
  mk.exec.run({ "write" }, { timeout_ms = 5000, check = true })
  mk.task.sleep(math.huge)
end)
