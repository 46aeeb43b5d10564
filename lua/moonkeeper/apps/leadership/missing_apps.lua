-- Measures how long an app has been down on this leader while it has kept running on another voter.
-- A restart does not end the outage: the app must first keep running here for stability.LONG_MS.
--
-- `running` has the apps that run on this node as its keys. A voter is { id, apps }, where `apps`
-- maps each app that runs there to its generation, a number that changes with each restart of the
-- app.
local names = require "moonkeeper.util.names"
local stability = require "moonkeeper.work.stability"

---@class missing_apps.Outage
---@field last_down_ms integer The last time at which the app was not running on this node.
---@field uptimes table<string, { generation: integer, since_ms: integer }> By the voters that run the app.

local missing_apps = {}

local outages = {} ---@type table<string, missing_apps.Outage>

-- Returns the new `uptimes` of an outage. An app that fails everywhere can happen to be running
-- whenever a voter is asked. Each restart changes its generation, so the uptime is reset with each
-- generation.
local function follow_uptimes(app, previous_uptimes, voters, now_ms)
  local uptimes = {}
  for _, voter in ipairs(voters) do
    local generation = voter.apps[app]
    local previous = previous_uptimes[voter.id]
    if previous and previous.generation == generation then
      uptimes[voter.id] = previous
    elseif generation then
      uptimes[voter.id] = { generation = generation, since_ms = now_ms }
    end
  end
  return uptimes
end

--- Compares the apps that run on this node with the result of transfer.list_voters().
function missing_apps.update(running, voters, now_ms)
  for _, voter in ipairs(voters) do
    for app in pairs(voter.apps) do
      if not running[app] then
        outages[app] = outages[app] or { uptimes = {} }
        outages[app].last_down_ms = now_ms
      end
    end
  end
  for app, outage in pairs(outages) do
    outage.uptimes = follow_uptimes(app, outage.uptimes, voters, now_ms)
    local has_recovered = now_ms - outage.last_down_ms >= stability.LONG_MS
    if has_recovered or not next(outage.uptimes) then
      outages[app] = nil
    end
  end
end

--- Returns, for each app that is down here, how long it has kept running on the given voter.
function missing_apps.measure(id, now_ms)
  local ahead_ms = {}
  for app, outage in pairs(outages) do
    if outage.uptimes[id] then
      ahead_ms[app] = now_ms - outage.uptimes[id].since_ms
    end
  end
  return ahead_ms
end

--- Appends a leadership.Failure for each missing app, unless it has just been restarted and may yet
--- recover.
function missing_apps.add_failures(running, failures)
  for _, app in ipairs(names.sorted_keys(outages)) do
    if not running[app] then
      table.insert(failures, { app = app, reason = ("the app %s is not running"):format(app) })
    end
  end
end

function missing_apps.forget()
  outages = {}
end

return missing_apps
