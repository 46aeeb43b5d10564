-- Runs the program "web" as leader-only work.
local mk = require "moonkeeper"

mk.while_leader("web", function()
  mk.exec.run { "web" }
  error "web exited"
end)
