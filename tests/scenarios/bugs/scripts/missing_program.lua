-- Ships each order. Bug: the program is assumed to start.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

require "each_order"(function(key)
  local result = mk.exec.run { "ship", key }
  if is_corrected and not result then
    return false
  end
  return result.code == 0
end)
