-- Runs 1,000 singletons that do nothing.
local mk = require "moonkeeper"

for i = 1, 1000 do
  mk.singleton("idle" .. i, function()
    mk.task.event():wait()
  end)
end
