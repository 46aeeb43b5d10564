-- Keeps programs running on the leader. If you need no logic of your own, use bundled:leader.
-- Save the first line as settings.lua, and run the second:
--
--   return { programs = { { name = "poller", argv = { "/usr/local/bin/poller" } } } }
--   moonkeeper apps deploy programs programs.lua --config settings.lua
--
-- The app only starts each program and reports its exit as an error. mk.while_leader does the rest:
-- it stops the program before another node can lead, restarts it after an error, and can move the
-- leadership if the errors continue.
local mk = require "moonkeeper"

local KILL_MS = 1000 -- time for a killed process to exit

mk.config.declare {
  programs = {
    type = "table",
    required = true,
    unique = "name",
    items = {
      type = "table",
      fields = {
        name = { type = "string", required = true, format = "name" },
        argv = { type = "table", required = true, min = 1, items = { type = "string" } },
        stop_ms = { type = "integer", min = 0, default = 5000 }, -- from SIGTERM to SIGKILL
      },
    },
  },
}

-- Even a clean exit raises an error, because work that returns does not run again until the next
-- election.
local function run(program)
  local process = assert(mk.exec.spawn(program.argv, { stop_ms = program.stop_ms }))
  local status = assert(process:wait())
  if status.signal then
    error(("%s was killed by signal %s"):format(program.name, status.signal), 0)
  end
  error(("%s exited with code %s"):format(program.name, status.code), 0)
end

-- A deployment starts and stops only the programs whose settings have changed.
mk.config.reconcile("programs", {
  start = function(program)
    -- A planned transfer waits for up to grace_ms, which must cover both signals.
    local grace_ms = program.stop_ms + KILL_MS
    return mk.while_leader(program.name, function()
      run(program)
    end, { grace_ms = grace_ms })
  end,
  stop = function(hook)
    hook:remove()
  end,
})
