-- Runs a short command. Returns its output, or nil and a message that starts with the label. The
-- third result is "hung" after a timeout, or "paused" if the node was paused when the time ran out.
--
-- `opts` may have the fields `timeout_ms`, `user` and `env` of mk.exec.run, and these:
--
--   is_private     The command comes from the settings, so its output goes only to the log. The
--                  message quotes the output of our own commands, which describes only units and
--                  interfaces.
--   is_repeatable  The command runs again instead of ending with "paused". A pause of the host also
--                  stops its commands, so such a timeout is no evidence of a fault.
--
-- A shell script that changes the host has its name in the environment variable SERVICE_SCRIPT. The
-- models of c:model_hosts() cannot run a shell, and imitate the script of that name.
local mk = require "moonkeeper"

local OUTPUT_BYTES = 65536
local TAIL_BYTES = 200
local LOG_INTERVAL_MS = 10000
local PAUSE_MIN_MS = 100 -- A timer that is this late shows that the node was paused.

local logged_ms = setmetatable({}, { __mode = "k" }) -- by argv, when its output was last logged

-- A check can fail several times a second for days, and must not flood the log.
local function log_output(argv, output)
  local now_ms = mk.time.now_ms()
  if not logged_ms[argv] or now_ms - logged_ms[argv] >= LOG_INTERVAL_MS then
    logged_ms[argv] = now_ms
    mk.unstable.private_output.log(argv[1], output)
  end
end

local function describe_exit(result)
  if result.code then
    return "exit status " .. result.code
  end
  return "SIG" .. tostring(result.signal)
end

-- Returns the results of mk.exec.run, and whether the node was paused when the time ran out. The
-- duration of the call cannot tell that, because a hung process can also be slow to die.
local function execute(argv, opts)
  local was_paused = false
  local due_ms = opts.timeout_ms and mk.time.now_ms() + opts.timeout_ms
  local watcher = due_ms
    and mk.task.spawn(function()
      mk.unstable.task.set_urgent()
      mk.task.sleep(math.max(0, due_ms - mk.time.now_ms()))
      was_paused = mk.time.now_ms() - due_ms >= PAUSE_MIN_MS
    end)
  local result, err = mk.exec.run(argv, {
    timeout_ms = opts.timeout_ms,
    user = opts.user,
    env = opts.env,
    stop_signal = "KILL",
    max_bytes = OUTPUT_BYTES,
    tail_bytes = TAIL_BYTES,
  })
  if watcher then
    watcher:cancel()
  end
  return result, err, was_paused
end

local function run(label, argv, opts)
  local result, err, was_paused = execute(argv, opts)
  -- If the node was paused, it can notice the timeout before it notices that the command has
  -- succeeded.
  if result and result.code == 0 then
    return result.stdout
  end
  if result and result.timed_out and was_paused and opts.is_repeatable then
    return run(label, argv, opts)
  end
  label = mk.unstable.config.conceal(label)
  if not result and err.code == "denied" and opts.user then
    -- mk.singleton reports the remedy.
    return nil, ("the account %s is not available"):format(opts.user)
  end
  if not result then
    return nil, ("%s failed: %s"):format(label, mk.unstable.config.redact("service", err))
  end
  if result.timed_out then
    return nil, label .. " timed out", was_paused and "paused" or "hung"
  end
  local failure = ("%s failed with %s"):format(label, describe_exit(result))
  local output = mk.unstable.config.conceal(result.tail or ""):gsub("%s+", " "):gsub(" $", "")
  if output == "" then
    return nil, failure
  elseif opts.is_private then
    log_output(argv, output)
    return nil, mk.unstable.private_output.describe(failure, output, opts.user)
  end
  return nil, failure .. ": " .. output
end

return run
