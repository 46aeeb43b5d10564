-- Runs a short command. Returns its output, or nil and a message that starts with the label; the third result
-- is true after a timeout. `opts` may have the fields `timeout_ms`, `user` and `env` of mk.exec.run, and
-- `is_private` if the command may print a referenced secret, which must not reach `status` or the history.
local mk = require "moonkeeper"

local OUTPUT_BYTES, TAIL_BYTES = 65536, 200

return function(label, argv, opts)
  local result, err = mk.exec.run(argv, {
    timeout_ms = opts.timeout_ms,
    user = opts.user,
    env = opts.env,
    stop_signal = "KILL",
    max_bytes = OUTPUT_BYTES,
    tail_bytes = TAIL_BYTES,
  })
  -- If the node was paused, it can notice the timeout before it notices that the command has succeeded.
  if result and result.code == 0 then
    return result.stdout
  end
  label = mk.unstable.config.conceal(label)
  if not result and err.code == "denied" and opts.user then
    return nil, ("the account %s is not available"):format(opts.user) -- mk.singleton reports the remedy.
  end
  if not result then
    return nil, ("%s failed: %s"):format(label, mk.unstable.config.redact("service", err))
  end
  if result.timed_out then
    return nil, label .. " timed out", true
  end
  local status = result.code and "exit status " .. result.code or "SIG" .. tostring(result.signal)
  local output = mk.unstable.config.conceal(result.tail or ""):gsub("%s+", " "):gsub(" $", "")
  if opts.is_private and mk.unstable.config.has_secrets() then
    output = ""
  end
  return nil, ("%s failed with %s%s"):format(label, status, output ~= "" and ": " .. output or "")
end
