-- leader: runs programs on the leader. See scripts/worker.md for the settings.
--
-- The script only starts each program and reports its exit as an error. mk.while_leader does the
-- rest: it stops the program before another node can lead, restarts it after an error, and moves
-- the leadership if the errors continue.
local mk = require "moonkeeper"

local KILL_MS = 1000 -- time for a killed process to exit
-- The leader's lease has no room for a cleanup command.
local USE_WORKER = "use bundled:worker and its setting cleanup instead"

mk.config.declare({
  programs = {
    type = "table",
    required = true,
    min = 1,
    unique = "name",
    items = {
      type = "table",
      fields = mk.unstable.job.fields({
        name = { type = "string", required = true, max = 56, format = "name" },
        stop_ms = mk.unstable.job.setting "stop_ms",
        missing_secret = mk.unstable.job.setting "missing_secret",
      }, { "argv", "env", "cwd", "user", "nice", "stop_signal", "stop_scope" }),
    },
  },
}, {
  local_settings = { "programs.*.argv", "programs.*.env", "programs.*.cwd", "programs.*.stop_ms" },
})

-- Raises an error when the program ends, because a function that returned would count as complete.
local function run(program)
  local process, err = mk.unstable.job.spawn(program)
  if not process then
    -- The message may quote the command, which may contain a secret.
    error(program.missing_secret or mk.unstable.config.redact(program.name, err), 0)
  end
  local status = process:wait()
  error(("%s %s"):format(program.name, mk.unstable.job.describe_exit(status, process)), 0)
end

-- A deployment starts and stops only the programs whose settings have changed.
mk.config.reconcile("programs", {
  start = function(program)
    mk.unstable.job.lint("program " .. program.name, program, USE_WORKER)
    mk.unstable.job.declare_program("program " .. program.name, program)
    local grace_ms = program.stop_ms + KILL_MS
    local hook = mk.while_leader(program.name, function()
      run(program)
    end, { grace_ms = grace_ms })
    return { hook = hook, release_account = mk.unstable.job.use_account(program.user) }
  end,
  stop = function(instance)
    instance.hook:remove()
    instance.release_account()
  end,
})
