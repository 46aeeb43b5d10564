local BYTES_MAX = 400

--- Returns the first line of a message, shortened at a character boundary.
---@param message string
---@return string
return function(message)
  local line = message:sub(1, BYTES_MAX + 1):match "[^\n]*"
  if #line <= BYTES_MAX then
    return line
  end
  return line:sub(1, BYTES_MAX - 3):gsub("[\192-\255][\128-\191]*$", "") .. "..."
end
