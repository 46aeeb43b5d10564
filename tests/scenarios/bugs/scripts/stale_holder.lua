-- Publishes increasing versions under a lock. Bug: a holder can lose the lock before its request
-- leaves.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

local function publish(lock)
  local version = mk.kv.set("version", mk.info().id, { fence = lock })
  if not version then
    return
  end
  local headers = is_corrected and { fence = tostring(lock.token) } or nil
  mk.http.post("http://store.example/config", { body = tostring(version.index), headers = headers })
end

mk.task.spawn(function()
  while true do
    mk.lock.with("publish", { ttl_ms = mk.config.get "ttl_ms" }, publish)
    mk.task.sleep(2000)
  end
end)
