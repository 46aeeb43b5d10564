-- mk.json. Conversions run in short steps, between which the task can be preempted like any other
-- Lua code.
local core = require "moonkeeper.core"
local names = require "moonkeeper.util.names"

local json = { decode = core.json.decode }

local STRICT <const> = false -- A value that JSON cannot represent is an error.
local INDENT_MAX = 8
local OPTIONS = { indent = true, yield = "boolean" }

-- With opts.yield, the app's other tasks may run between the steps.
function json.encode(value, opts)
  names.check_options(opts, OPTIONS, 2)
  local indent = math.tointeger(opts and opts.indent or 0)
  if not indent or indent < 0 or indent > INDENT_MAX then
    error("indent must be between 0 and " .. INDENT_MAX, 2)
  end
  return core.json.encode(value, indent, STRICT, opts and opts.yield)
end

return json
