-- Runs a program under a lock that is declared with <close>, in a task of the configured kind.
local mk = require "moonkeeper"

local settings = mk.config.declare { spawn = { type = "string", required = true } }

mk.task[settings.spawn](function()
  local _ <close> = assert(mk.lock.acquire "l")
  assert(mk.exec.spawn { "work" }):wait()
end)
