-- File access with the permissions of a job's `user`, outside the node's sandbox. The account's
-- runner starts `moonkeeper file` for each operation, which shares its implementation with mk.fs. A
-- node that runs as root uses that command too, because it distrusts the links of other accounts
-- (src/cli/admin/root_path.h).
local account = require "moonkeeper.util.account"
local core = require "moonkeeper.core"
local exec = require "moonkeeper.api.exec"
local program = require "moonkeeper.work.program"

local REPLY_BYTES_MAX = 5 << 20 -- exceeds the encoding of the largest file

-- Performs an operation in a `moonkeeper file` process. That command reads the data from stdin, and
-- prints the result in MessagePack, or else an error code and a message.
local function run_as(user, operation, path, data, opts)
  local argv = {
    "sh",
    "-c",
    'exec "$MOONKEEPER_PROGRAM" file "$@"',
    "sh",
    operation,
    path,
    tostring(#(data or "")),
    opts.mode, -- These two are optional, but `ownership` requires `mode`, so the list has no gap.
    opts.ownership,
  }
  if not user then
    -- As root, the command would otherwise act as the owner of the directory. Only `user = "root"`
    -- does that.
    table.insert(argv, "--stay-root")
  end
  local result, err = exec.run(argv, { user = user, stdin = data, max_bytes = REPLY_BYTES_MAX })
  if not result then
    return nil, err
  end
  if result.code == 0 then
    if result.stdout == "" then
      return true -- The operation has no result.
    end
    return (core.msgpack.decode(result.stdout))
  end
  local code, message = result.stdout:match "^([%l_]+) (.*)"
  if code then
    return nil, core.error(code, ("%s: %s"):format(path, message))
  end
  local reason = program.describe_exit(result) or "ended without an exit status"
  return nil, core.error("io", ("%s: moonkeeper file %s: %s"):format(path, reason, result.stderr))
end

--- Calls mk.fs[operation](path, data, opts) as a user, or as the node if `user` is nil. The caller
--- must have validated the arguments. Also fails with `denied` if the host does not allow the
--- account.
---
--- Beyond mk.fs, a write with `mode` accepts `ownership`, "[OWNER]:[GROUP]". There are three more
--- operations, which return nil in the simulator:
---
---   inspect      Returns { uid, gid, owner, group }.
---   is_exposed   Returns true if the user is root, and another account could create or replace the
---                file.
---   survey       Examines the paths that `data` lists; see work.file_survey.
---@param operation "read"|"write"|"stat"|"remove"|"inspect"|"is_exposed"|"survey"
---@param path string Absolute path.
return function(user, operation, path, data, opts)
  local err = account.find_error(user, "moonkeeper file")
  if err then
    return nil, err
  end
  local is_real = not core.info().simulated
  opts = opts or {}
  -- Looking up the names of accounts can block on the network. The node therefore leaves that to a
  -- process even without a user.
  local looks_up_names = opts.ownership or operation == "inspect" or operation == "survey"
  local needs_process = user or core.is_root() or looks_up_names
  if is_real and needs_process then
    return run_as(user, operation, path, data, opts)
  elseif operation == "inspect" or operation == "is_exposed" or operation == "survey" then
    return nil
  elseif operation == "write" then
    return core.fs.write(path, data, { mode = opts.mode })
  end
  return core.fs[operation](path)
end
