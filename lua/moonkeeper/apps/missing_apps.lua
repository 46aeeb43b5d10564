-- Measures how long an app has been down on this leader while it has kept running on another voter. An app
-- that fails again soon after its restart has been down all the time.
local names = require "moonkeeper.names"
local stability = require "moonkeeper.job.stability"

---@class missing_apps.Outage
---@field seen_ms integer The last time at which the app was not running on this node.
---@field runs table<string, { generation: integer, since_ms: integer }> By the voters that run the app.

local missing_apps = {}

local outages = {} ---@type table<string, missing_apps.Outage>

-- An app that fails everywhere can be running whenever a voter is asked, but it then has a new generation.
local function follow_runs(app, previous_runs, voters, now_ms)
  local runs = {}
  for _, voter in ipairs(voters) do
    local generation = voter.apps[app]
    local previous = previous_runs[voter.id]
    if previous and previous.generation == generation then
      runs[voter.id] = previous
    elseif generation then
      runs[voter.id] = { generation = generation, since_ms = now_ms }
    end
  end
  return runs
end

--- Compares the apps that run on this node with the result of transfer.list_voters().
function missing_apps.update(running, voters, now_ms)
  for _, voter in ipairs(voters) do
    for app in pairs(voter.apps) do
      if not running[app] then
        outages[app] = outages[app] or { runs = {} }
        outages[app].seen_ms = now_ms
      end
    end
  end
  for app, outage in pairs(outages) do
    outage.runs = follow_runs(app, outage.runs, voters, now_ms)
    local has_recovered = now_ms - outage.seen_ms >= stability.LONG_MS
    if has_recovered or not next(outage.runs) then
      outages[app] = nil
    end
  end
end

--- Returns `ahead_ms` of a leadership.Voter.
function missing_apps.measure(id, now_ms)
  local ahead_ms = {}
  for app, outage in pairs(outages) do
    if outage.runs[id] then
      ahead_ms[app] = now_ms - outage.runs[id].since_ms
    end
  end
  return ahead_ms
end

--- Appends a leadership.Failure for each missing app, unless it has just been restarted and may yet recover.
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
