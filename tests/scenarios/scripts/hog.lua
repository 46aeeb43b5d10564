-- Keeps the script thread busy with computations that stay just within the default CPU time limit.
-- The simulator charges 100 microseconds for a caught error, so they cost little real time.
local mk = require "moonkeeper"

for _ = 1, 4 do
  mk.timer.every(1, function()
    for _ = 1, 9000 do
      pcall(error)
    end
  end)
end
