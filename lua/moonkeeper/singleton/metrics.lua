-- The metrics of a singleton on this node.
local core = require "moonkeeper.core"

local GAUGES = {
  running = "Whether the singleton's work is up on this node.",
  healthy = "Whether the singleton's health check passes on this node.",
  idle = "Whether an operator has stopped the singleton or left it unmanaged.",
}
local COUNTERS = {
  starts_total = "Number of times that this node has taken the singleton.",
  failures_total = "Number of times that the singleton's work has failed on this node.",
}

--- Returns the metrics of a singleton by the names above.
return function(singleton_name)
  local metrics = {}
  local function open_all(open, helps)
    for name, help in pairs(helps) do
      metrics[name] = open("singleton_" .. name, { name = singleton_name }, { help = help })
    end
  end
  open_all(core.app_gauge, GAUGES) -- A singleton outlives the work that has created it.
  open_all(core.metrics.counter, COUNTERS)
  return metrics
end
