-- Shortens a message for the event history, in which each event takes one line.
local BYTES_MAX = 400
local ELLIPSIS = "..."
-- in UTF-8; a cut may have left it incomplete
local LAST_MULTIBYTE_CHARACTER = "[\192-\255][\128-\191]*$"

--- Returns the first line of a message, shortened at a character boundary.
---@param message string
---@return string
return function(message)
  local line = message:sub(1, BYTES_MAX + 1):match "[^\n]*"
  if #line <= BYTES_MAX then
    return line
  end
  local beginning = line:sub(1, BYTES_MAX - #ELLIPSIS):gsub(LAST_MULTIBYTE_CHARACTER, "")
  return beginning .. ELLIPSIS
end
