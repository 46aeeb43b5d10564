-- The output of a program can contain secrets, so it goes only to the app's log. Reading problems,
-- events and keys needs less permission than reading the log, so they only name the command that
-- shows the output.
local core = require "moonkeeper.core"

local private_output = {}

--- Appends the command that shows the log to the description of a failure.
function private_output.refer_to_log(failure)
  return ("%s; for its output, run moonkeeper apps logs %s"):format(failure, core.info().app)
end

--- Writes captured output to the log. `apps deploy` recognizes output by the field `stream`.
function private_output.log(program, output)
  for line in output:gmatch "[^\r\n]+" do
    core.log("info", line, { program = program, stream = "output" })
  end
end

--- Appends what anyone may know about a program's output to the description of its failure.
---@param user string? The program's account. With one, it has run outside the systemd sandbox.
function private_output.describe(failure, output, user)
  if not output:find "%S" then
    return failure
  end
  -- The hint explains an error that the sandbox of the node's systemd service may have caused.
  local hint = not user and core.process_sandbox_hint(output)
  if hint then
    failure = failure .. "; " .. hint
  end
  return private_output.refer_to_log(failure)
end

return private_output
