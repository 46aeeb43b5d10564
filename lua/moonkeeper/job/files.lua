-- File access with the permissions of a job's `user`, outside the node's sandbox. The account's runner starts
-- `moonkeeper file` for each operation, which shares its implementation with mk.fs.
local account = require "moonkeeper.account"
local core = require "moonkeeper.core"
local exec = require "moonkeeper.exec"
local program = require "moonkeeper.job.program"

local REPLY_BYTES_MAX = 5 << 20 -- exceeds the encoding of the largest file

local function run_as(user, operation, path, data, opts)
  local argv = {
    "sh",
    "-c",
    'exec "$MOONKEEPER_PROGRAM" file "$@"',
    "sh",
    operation,
    path,
    tostring(#(data or "")),
    opts and opts.mode,
  }
  local result, err = exec.run(argv, { user = user, stdin = data, max_bytes = REPLY_BYTES_MAX })
  if not result then
    return nil, err
  end
  if result.code == 0 then
    return result.stdout == "" or core.msgpack.decode(result.stdout)
  end
  local code, message = result.stdout:match "^([%l_]+) (.*)"
  if code then
    return nil, core.error(code, ("%s: %s"):format(path, message))
  end
  return nil,
    core.error(
      "io",
      ("%s: moonkeeper file %s: %s"):format(path, program.describe_exit(result), result.stderr)
    )
end

--- Calls mk.fs[operation](path, ...) as a user, or as the node if `user` is nil. The caller must have
--- validated the arguments. Also fails with `denied` if the host does not allow the account.
---@param operation "read"|"write"|"stat"|"remove"
---@param path string Absolute path.
return function(user, operation, path, ...)
  local err = account.find_error(user, "moonkeeper file")
  if err then
    return nil, err
  end
  -- Simulated files have no owner.
  if not user or core.info().simulated then
    return core.fs[operation](path, ...)
  end
  return run_as(user, operation, path, ...)
end
