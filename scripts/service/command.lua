-- Runs a short command. Returns its output, or nil and a message that starts with the label; the
-- third result is true after a timeout. `opts` may have the fields `timeout_ms`, `user` and `env`
-- of mk.exec.run, and `is_private` for a command from the settings, whose output goes only to the
-- log. The message quotes the output of our own commands, which describes only units and
-- interfaces.
--
-- A shell script that changes the host has its name in the environment variable SERVICE_SCRIPT. The
-- models of c:model_hosts() cannot run a shell, and imitate the script of that name.
local mk = require "moonkeeper"

local OUTPUT_BYTES = 65536
local TAIL_BYTES = 200
local LOG_INTERVAL_MS = 10000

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

return function(label, argv, opts)
  local result, err = mk.exec.run(argv, {
    timeout_ms = opts.timeout_ms,
    user = opts.user,
    env = opts.env,
    stop_signal = "KILL",
    max_bytes = OUTPUT_BYTES,
    tail_bytes = TAIL_BYTES,
  })
  -- If the node was paused, it can notice the timeout before it notices that the command has
  -- succeeded.
  if result and result.code == 0 then
    return result.stdout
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
    return nil, label .. " timed out", true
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
