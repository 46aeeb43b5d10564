-- Selects the deployed apps that run on a node which has found no leader since its start.
--
-- Only bundled:notify runs, so that it can report the missing quorum. The node's state may be
-- outdated, and any other app could repeat work that has been rolled back or removed since.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local names = require "moonkeeper.util.names"
local raft = require "moonkeeper.api.raft"

local DELAY_MS = 30000
local RETRY_MS = 1000
-- With an index, a local read does not wait for the node to catch up with a leader.
local OWN_STATE = { read = "local", index = 1 }

local lone_start = {}

--- Returns the selected apps in the format of the query "list" of machines/apps.sm.lua, without
--- their rollouts. If it is too early to select them, returns nil and a delay in ms, or only nil
--- while the node knows of no deployment.
function lone_start.select_apps()
  if host.state().deployments == 0 then
    return nil
  end
  local remaining_ms = DELAY_MS - core.info().uptime_ms
  if remaining_ms > 0 then
    return nil, remaining_ms
  end
  if raft.status().leader_id then
    return nil, RETRY_MS
  end
  local apps = core.request("query", "mk.apps", "list", nil, OWN_STATE)
  if not apps then
    return nil, RETRY_MS
  end
  local selected = {}
  for _, name in ipairs(names.sorted_keys(apps)) do
    local version = apps[name].current
    local bundle = version and require("moonkeeper.apps.manager.instance").fetch_bundle(version)
    if bundle and bundle.path == "bundled:notify" then
      selected[name] = { current = version }
    end
  end
  return selected
end

return lone_start
