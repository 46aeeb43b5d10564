-- Runs programs under singletons and a lock with their default leases. See lib/stalls.lua.
local mk = require "moonkeeper"

local TOLERANCE_MS = mk.config.get "stall_tolerance_ms"
local OPTIONS = { labels = { "work" }, stall_tolerance_ms = TOLERANCE_MS }

local function run_with_cleanup(program)
  mk.exec.defer { "undo" }
  mk.exec.run { program }
end

mk.singleton("plain", function()
  mk.exec.run { "singleton" }
end, OPTIONS)

mk.singleton("cleaned", function()
  run_with_cleanup "singleton_with_cleanup"
end, OPTIONS)

mk.task.spawn(function()
  if mk.info().id ~= "n1" then
    mk.task.sleep(10000)
  end
  while true do
    mk.lock.with("work", { stall_tolerance_ms = TOLERANCE_MS }, function()
      run_with_cleanup "lock"
    end)
    mk.task.sleep(100)
  end
end)
