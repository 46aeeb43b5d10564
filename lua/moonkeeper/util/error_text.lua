-- Formats a value that a script has raised or returned as an error.
local core = require "moonkeeper.core"

local NO_INDENT <const> = 0
local LENIENT <const> = true

--- Like tostring, but shows a table as JSON instead of its address. If that fails, returns the
--- table's `message`, or else the reason. The text may contain secrets.
---@param err any
---@return string
return function(err)
  local text = tostring(err)
  local is_table_address = type(err) == "table" and text:find "^%a+: 0x%x+$"
  if not is_table_address then
    return text
  end
  local ok, json_or_reason = pcall(core.json.encode, err, NO_INDENT, LENIENT)
  if ok then
    return json_or_reason
  end
  return tostring(rawget(err, "message") or json_or_reason)
end
