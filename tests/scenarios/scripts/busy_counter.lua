-- Counts its generations while the computations of hog.lua keep it busy.
local mk = require "moonkeeper"

local generation = (mk.saved or 0) + 1
mk.on_reload(function()
  return generation
end)
mk.emit("test.changed", generation)
require "hog"
