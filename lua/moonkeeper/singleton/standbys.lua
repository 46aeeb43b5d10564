-- Reports the problem no_standby for a singleton that has a holder, but no node that could take
-- over.
--
-- Only a node that fails the health check looks for a standby, so healthy singletons cause no
-- messages. Members that are unreachable or lack the singleton's account have their own problems.
local keys = require "moonkeeper.singleton.keys"
local nodes = require "moonkeeper.api.cluster.nodes"
local rivals = require "moonkeeper.singleton.rivals"

-- After a change of the holder, the other nodes may fail their checks until they follow the new
-- one.
local SETTLE_MS = 10000

local standbys = {}

-- Asks the other nodes, if necessary. `self.lacks_standby` is the previous result.
local function lacks_standby(self)
  -- `reported_reason` is set while singleton.outage warns about this node's health check. A
  -- draining node is expected to fail that check.
  if not self.reported_reason or self.is_idle or nodes.is_draining() then
    return false
  end
  local holder = keys.get(self.name, "holder")
  if not holder then
    return self.lacks_standby -- An outage has its own error, but does not resolve this problem.
  end
  return not rivals.has_standby(self, holder)
end

--- Returns the problems of a list of singletons, for a health monitor.
function standbys.check(singletons)
  local problems = {}
  for _, self in ipairs(singletons) do
    self.lacks_standby = lacks_standby(self)
    if self.lacks_standby then
      problems["singleton_standby/" .. self.name] = {
        unstable_code = "no_standby",
        is_inferred = true,
        severity = "warning",
        after_ms = SETTLE_MS,
        cause = (self.description or self.title) .. " has no healthy standby",
      }
    end
  end
  return problems
end

return standbys
