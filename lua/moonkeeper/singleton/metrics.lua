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
  for kind, helps in pairs { gauge = GAUGES, counter = COUNTERS } do
    for name, help in pairs(helps) do
      metrics[name] = core.metrics[kind](
        "singleton_" .. name,
        { name = singleton_name },
        { help = help }
      )
    end
  end
  return metrics
end
