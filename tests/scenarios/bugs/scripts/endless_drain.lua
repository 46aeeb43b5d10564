-- Runs a program on each node that is not drained. Bug: the loop does not resume after a drain.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.task.spawn(function()
  while is_corrected or mk.cluster.is_eligible() do
    if mk.cluster.is_eligible() then
      mk.exec.run { "sync" }
    end
    mk.task.sleep(2000)
  end
end)
