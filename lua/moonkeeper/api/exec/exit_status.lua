-- Describes how a program has failed, in words that contain none of its output.
local core = require "moonkeeper.core"

local PARTIAL_TEXT <const> = true

local exit_status = {}

--- Returns nil after a success.
---@param result { code: integer?, signal: string?, timed_out: boolean? }
---@return string?
function exit_status.describe_failure(result)
  if result.timed_out then
    return "the program exceeded timeout_ms" -- It may have answered the stop signal with code 0.
  elseif result.signal then
    return "the program was ended by the signal " .. result.signal
  elseif not result.code then
    return "the program was abandoned"
  elseif result.code ~= 0 then
    return "the program exited with code " .. result.code
  end
  return nil
end

--- Returns the error message for a failure, whose cause any user may see, or nil after a success.
---@param program string
---@param result { code: integer?, signal: string?, timed_out: boolean? }
---@return string?
function exit_status.publish_failure(program, result)
  local failure = exit_status.describe_failure(result)
  if not failure then
    return nil
  end
  core.mark_error_harmless(failure, PARTIAL_TEXT)
  return ("%s failed: %s"):format(program, failure)
end

return exit_status
