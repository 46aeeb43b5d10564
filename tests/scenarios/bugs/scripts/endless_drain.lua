-- Runs a program on each node that is not drained. Bug: the loop does not resume after a drain.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.task.spawn(function()
  local known = mk.task.event()
  mk.job.watch_nodes(function() known:set() end)
  known:wait()
  while is_corrected or not mk.job.is_draining() do
    if not mk.job.is_draining() then mk.exec.run { "sync" } end
    mk.task.sleep(2000)
  end
end)
