-- Keeps a daemon running. Bug: a host on which it keeps failing never gives up the lock.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

local function work()
  repeat
    mk.exec.run { "daemon" }
    mk.task.sleep(1000)
  until is_corrected
end

mk.task.spawn(function()
  while true do
    mk.lock.with("work", { ttl_ms = mk.config.get "ttl_ms" }, work)
    mk.task.sleep(1000)
  end
end)
