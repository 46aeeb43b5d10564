-- Lists the calls of a file, for the warnings that need the whole file.

-- The check runs under the app's memory limit, so it ignores the further calls of a huge file.
local CALLS_MAX = 3000

---@class lint.Call A call of the API, of a built-in function or of a function of the file.
---@field callee table
---@field path string? The name of the API function or built-in function.
---@field arguments table[]
---@field at integer

local calls = {}

--- Appends a call to `all`.
---@return lint.Call
function calls.add(all, callee, arguments, at)
  local path = callee.path or callee.builtin
  local call = {
    callee = callee,
    path = path,
    arguments = arguments,
    at = at,
  }
  if #all < CALLS_MAX then
    table.insert(all, call)
  end
  return call
end

return calls
