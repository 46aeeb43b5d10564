-- Runs bundled:vip in the same app as long computations, which start after the address has been
-- assigned.
local mk = require "moonkeeper"

require "vip"
mk.timer.after(5000, function()
  require "hog"
end)
