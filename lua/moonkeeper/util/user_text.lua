-- Files as editors save them. For the readers in C, see src/base/user_text.h.
local user_text = {}

local BYTE_ORDER_MARK = "\u{FEFF}"

--- Returns the contents of a file without a leading UTF-8 byte order mark.
---@param text string
---@return string
function user_text.skip_mark(text)
  if text:sub(1, #BYTE_ORDER_MARK) == BYTE_ORDER_MARK then
    return text:sub(#BYTE_ORDER_MARK + 1)
  end
  return text
end

--- Returns true if a file begins with a UTF-16 byte order mark.
---@param text string
---@return boolean
function user_text.has_utf16_mark(text)
  local first = text:sub(1, 2)
  return first == "\xFF\xFE" or first == "\xFE\xFF"
end

--- Returns the contents of a Lua file in the form that `load` accepts: without a byte order mark,
--- and with an empty line in place of a "#!" line.
---@param text string
---@return string
function user_text.to_code(text)
  return (user_text.skip_mark(text):gsub("^#[^\n]*", ""))
end

return user_text
