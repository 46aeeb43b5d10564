-- Ships each order. Bug: every exit counts as a success.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

require "each_order"(function(key)
  local result = assert(mk.exec.run { "ship", key })
  return result.code == 0 or not is_corrected and result.code
end)
