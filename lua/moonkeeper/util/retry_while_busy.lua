-- Retries a call while the node has too many pending requests. Background tasks use this function
-- so that temporary overload does not terminate them.
local core = require "moonkeeper.core"

local BUSY_MS = 50

return function(call, ...)
  while true do
    local value, err = call(...)
    if not err or err.code ~= "busy" then
      return value, err
    end
    core.sleep(BUSY_MS)
  end
end
