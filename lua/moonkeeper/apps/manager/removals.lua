-- Control loop that deletes the drain record of `moonkeeper members remove` once the member is
-- gone, or the command has stopped renewing the lease that the record names. The record is not
-- attached to that lease, because clients may not do that with control records. See
-- moonkeeper.cli.members.handover.
local controls = require "moonkeeper.api.cluster.controls"
local core = require "moonkeeper.core"
local find_member = require "moonkeeper.util.find_member"
local host = require "moonkeeper.apps.host"
local names = require "moonkeeper.util.names"
local nodes = require "moonkeeper.api.cluster.nodes"

local POLL_MS = 1000

-- Returns true if the command's lease has ended. The reply for such a lease has no `ttl_ms`.
local function is_abandoned(removal)
  if not removal.lease then
    -- An operator had drained the member before, and that drain must outlast the command.
    return false
  end
  local lease = core.request("query", "kv", "lease", { id = removal.lease })
  return lease ~= nil and lease.ttl_ms == nil
end

nodes.watch(host.notify)

--- Performs one step of the control loop. Returns the maximum delay in ms until the next one, or
--- nil.
return function()
  local removals = nodes.get_removals()
  for _, id in ipairs(names.sorted_keys(removals)) do
    local removal = removals[id] -- It may have ended during an earlier request.
    if removal and (not find_member(id) or is_abandoned(removal)) then
      local key = controls.key("node", id .. "/drain")
      core.request("propose", "kv", "delete", { key = key, if_version = removal.version }, {})
    end
  end
  return next(removals) and POLL_MS
end
