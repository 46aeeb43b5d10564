-- Runs a program every second, on another host after a failure. Bug: the program can hang.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

local function work()
  repeat
    mk.task.sleep(1000)
    local result = mk.exec.run({ "sync" }, { timeout_ms = is_corrected and 2000 or nil })
  until not result or result.code ~= 0
end

mk.task.spawn(function()
  while true do
    mk.lock.with("work", { ttl_ms = mk.config.get "ttl_ms" }, work)
    mk.task.sleep(1000)
  end
end)
