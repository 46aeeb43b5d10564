-- Describes how a program has failed, in words that contain none of its output.
local core = require "moonkeeper.core"

local PARTIAL_TEXT <const> = true

local exit_status = {}

--- Returns the description of an exit, with a note if the program has left processes behind.
---@param text string
---@param result { code: integer?, leftovers: string? }
---@return string
function exit_status.note_leftovers(text, result)
  if not result.leftovers then
    return text
  end
  -- A program that has detached itself exits with 0. Any other code has a cause of its own.
  local advice = result.code == 0 and ", so run a daemon in the foreground" or ""
  return text .. "; the processes that it left behind were stopped" .. advice
end

--- Returns nil after a success.
---@param result { code: integer?, signal: string?, timed_out: boolean?, leftovers: string? }
---@return string?
function exit_status.describe_failure(result)
  if result.timed_out then
    return "the program exceeded timeout_ms" -- It may have answered the stop signal with code 0.
  elseif result.signal then
    return "the program was ended by the signal " .. result.signal
  elseif not result.code then
    return "the program was abandoned"
  elseif result.code ~= 0 then
    return exit_status.note_leftovers("the program exited with code " .. result.code, result)
  end
  return nil
end

--- Returns the error message for a failure, whose cause any user may see, or nil after a success.
---@param program string
---@param result { code: integer?, signal: string?, timed_out: boolean?, leftovers: string? }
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
