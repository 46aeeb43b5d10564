-- Summarizes the actions in one interval of a run (see ../explore.lua), so that the planner can aim
-- faults at them.
--
-- A site is one point of the calls that one stack of source lines makes, and an occurrence is
-- one such call. The first occurrence after each fault belongs to a separate recovery site, because
-- it can find the state that the fault left behind.
--
-- ../actions.lua describes the points and fields of an action. A fault selects an occurrence by a
-- filter on such fields, and by `nth`, the number of the match.
local actions = require "moonkeeper.test.actions"
local core = require "moonkeeper.core"
local fault_log = require "moonkeeper.test.fault_log"
local faults = require "moonkeeper.test.faults"
local KINDS = require "moonkeeper.test.fault_kinds"
local maintenance = require "moonkeeper.test.maintenance"
local names = require "moonkeeper.util.names"

local OCCURRENCES_MAX = 8 -- per site

---@class survey.Occurrence
---@field time_ms number
---@field node integer?
---@field nth integer? Its number among the points that the filter of the site matches.
---@field delay_ms integer? Replaces `node` and `nth` if the planner aims at a time instead of an action.

---@class survey.Site
---@field key string Identifies the site in all runs.
---@field filter t.ActionFilter Selects the site for c:inject.
---@field kind t.ActionKind
---@field timeout_ms integer
---@field role "script"|"library"|"background"
---@field is_recovery boolean
---@field ordinary_key string For a recovery site, the key of the site with the other occurrences.
---@field possible table<string, true> The faults of dependencies that can hit the call.
---@field occurrences survey.Occurrence[] A sample.
---@field has_fault boolean? Whether a fault has spoiled one of the calls, even if it was not aimed at them.
---@field count integer Number of all occurrences.
---@field stride integer Distance between the occurrences in the sample.

---@class survey.Survey
---@field cluster test.Cluster
---@field sites survey.Site[]
---@field by_key table<string, survey.Site>
---@field examples table<survey.Site, test.Action> The first action of each site.
---@field counts table<string, integer> Number of points that each filter has matched.
---@field faults_seen table<string, integer> Number of faults at the last occurrence of each site.
---@field limits_ms table<integer, true> The TTLs and timeouts in use.
---@field longest_ttl_ms integer 0 if no lease is in use.
local Survey = {}
Survey.__index = Survey

local function new(c)
  return setmetatable({
    cluster = c,
    sites = core.array {},
    by_key = {},
    examples = {},
    counts = {},
    faults_seen = {},
    limits_ms = {},
    longest_ttl_ms = 0,
  }, Survey)
end

-- Tells who makes a call. The planner aims fewer faults at continual upkeep and at the library's
-- own tasks.
local function get_role(action)
  if actions.is_background(action) then
    return "background"
  end
  local is_command = action.kind == "read" or action.kind == "write"
  if action.is_library and is_command then
    return "library"
  end
  return "script"
end

---@param self survey.Survey
local function add_site(self, key, ordinary_key, action)
  local filter = { at = action.at, from = action.from, call = action.call, point = action.point }
  if action.at == "" then
    -- A change of the leadership has no source line.
    filter.at = nil
    filter.subject = action.subject
  end
  local site = {
    key = key,
    filter = filter,
    kind = action.kind,
    timeout_ms = action.timeout_ms,
    role = get_role(action),
    is_recovery = key ~= ordinary_key,
    ordinary_key = ordinary_key,
    occurrences = {},
    count = 0,
    stride = 1,
  }
  self.by_key[key] = site
  self.examples[site] = action
  table.insert(self.sites, site)
  return site
end

-- Keeps the first occurrence and an evenly spaced sample of the others.
-- When the sample overflows, every second item is dropped: 1 to 9 become 1, 3, 5, 7 and 9, and 11
-- is next.
local function add_occurrence(site, occurrence)
  site.count = site.count + 1
  if (site.count - 1) % site.stride ~= 0 then
    return
  end
  table.insert(site.occurrences, occurrence)
  if #site.occurrences > OCCURRENCES_MAX then
    local last_even = #site.occurrences // 2 * 2
    for i = last_even, 2, -2 do
      table.remove(site.occurrences, i)
    end
    site.stride = site.stride * 2
  end
end

---@param self survey.Survey
local function count_match(self, filter_key)
  self.counts[filter_key] = (self.counts[filter_key] or 0) + 1
  return self.counts[filter_key]
end

-- Counts an action for each filter that selects it, and returns its `nth` for the filter of its own
-- site. `filter_key` stands for the filter without `from`. Each line that has led to the call is a
-- possible `from`, and the site uses the outermost one, which is counted last.
---@param self survey.Survey
local function count_matches(self, filter_key, action)
  local nth = count_match(self, filter_key)
  local lines = actions.list_lines(action)
  for i = 2, #lines do -- The first line is `at`.
    nth = count_match(self, filter_key .. lines[i])
  end
  return nth
end

---@param self survey.Survey
local function add_limits(self, action)
  if action.ttl_ms > 0 then
    self.limits_ms[action.ttl_ms] = true
    self.longest_ttl_ms = math.max(self.longest_ttl_ms, action.ttl_ms)
  end
  -- The library derives the timeouts of its own calls from the time that happens to remain.
  local is_chosen_by_script = get_role(action) == "script" and not action.call:find "^lease_"
  if action.timeout_ms > 0 and is_chosen_by_script then
    self.limits_ms[action.timeout_ms] = true
  end
end

--- Adds one point of an action as an occurrence of its site.
function Survey:add(action)
  -- The files of moonkeeper's own bookkeeping are no targets.
  if action.kind == "file" and actions.is_background(action) then
    return
  end
  local filter_key = ("%s %s %s"):format(action.at, action.call, action.point)
  local nth = count_matches(self, filter_key, action)
  local key = ("%s %s %s %s"):format(
    filter_key,
    action.callers,
    action.mock,
    actions.describe_failure(action) or ""
  )
  local is_recovery = #fault_log.entries > (self.faults_seen[key] or 0)
  self.faults_seen[key] = #fault_log.entries
  local site_key = is_recovery and key .. " recovery" or key
  local site = self.by_key[site_key] or add_site(self, site_key, key, action)
  add_occurrence(site, { nth = nth, time_ms = action.time_ms, node = action.node })
  if action.has_fault then
    site.has_fault = true
  end
  add_limits(self, action)
end

-- Returns the set of the faults that can hit a call to a mock. If `action` is nil, considers only
-- the faults with a `layer`, which break the mock for a period instead of spoiling a single call.
local function find_possible(action, mock)
  local possible = {}
  for _, name in ipairs(faults.NAMES) do
    local kind = KINDS[name]
    local is_considered = action or kind.layer
    local can_hit = is_considered and kind.can_hit and kind.can_hit(action, mock)
    if can_hit and faults.is_allowed(name, mock) then
      possible[name] = true
    end
  end
  return possible
end

local function list_holders(c)
  local holders = core.array {}
  for _, node in ipairs(c:nodes()) do
    if #maintenance.list_singletons(node) > 0 then
      table.insert(holders, node.id)
    end
  end
  return holders
end

--- Adds `sites`, `limits_ms`, `longest_ttl_ms`, `leader`, `holders` and `mocks`, a list of
--- { name, kind, possible }, to an interval that has ended. Only then is it known which programs
--- run until they are stopped.
function Survey:complete(interval)
  local c = self.cluster
  interval.sites = self.sites
  interval.mocks = core.array {}
  interval.limits_ms = core.array {}
  interval.longest_ttl_ms = self.longest_ttl_ms
  for _, site in ipairs(self.sites) do
    local action = self.examples[site]
    if action.point == "before" then -- A call can be spoiled only before it is sent.
      site.possible = find_possible(action, c.mocks[action.mock])
    else
      site.possible = {}
    end
  end
  for _, name in ipairs(names.sorted_keys(c.mocks)) do
    local mock = c.mocks[name]
    if mock.kind ~= "file" then -- Every cluster has files, but few scripts use them.
      table.insert(
        interval.mocks,
        { name = name, kind = mock.kind, possible = find_possible(nil, mock) }
      )
    end
  end
  for limit_ms in pairs(self.limits_ms) do
    table.insert(interval.limits_ms, limit_ms)
  end
  local leader = c:leader()
  interval.leader = leader and leader.id
  interval.holders = list_holders(c)
end

return new
