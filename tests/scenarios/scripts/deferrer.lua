-- Leader-only work whose deferred function runs a program.
local mk = require "moonkeeper"

mk.while_leader("role", function()
  mk.task.defer(function()
    mk.exec.run { "undo" }
  end)
  mk.exec.run { "work" }
end, { grace_ms = 1000 })
