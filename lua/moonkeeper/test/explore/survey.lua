-- Summarizes the actions in one interval of a run, so that the planner can aim faults at them.
--
-- A site is a point of the calls that one stack of source lines makes:
--   { key, filter, kind, timeout_ms, losses, role, is_recovery, ordinary_key, occurrences }
-- `filter` selects it for c:inject, and `role` is "script", "library" or "background". The first occurrence
-- after each fault belongs to a separate site with is_recovery, because it can find the state that the fault
-- left behind. ordinary_key is then the key of the other site. An occurrence is { nth, time_ms, node }.
-- `losses` is the set of the faults that can hit the call itself instead of a node.
local actions = require "moonkeeper.test.actions"
local fault_log = require "moonkeeper.test.fault_log"
local faults = require "moonkeeper.test.faults"

local OCCURRENCES_MAX = 8 -- per site

local Survey = {}
Survey.__index = Survey

local function new()
  return setmetatable({
    sites = {}, by_key = {},
    counts = {},      -- number of points that each filter has matched
    faults_seen = {}, -- number of faults at the last occurrence of each site
    limits_ms = {},   -- set of the TTLs and timeouts in use
  }, Survey)
end

local function get_role(action)
  if actions.is_background(action) then return "background" end
  if action.is_library and (action.kind == "read" or action.kind == "write") then return "library" end
  return "script"
end

local function list_losses(action)
  local losses = {}
  for name, kind in pairs(faults.KINDS) do
    if kind.loses and kind.can_hit(action) then losses[name] = true end
  end
  return losses
end

local function add_site(self, key, ordinary_key, action)
  local filter = { at = action.at, call = action.call, point = action.point }
  if action.at == "" then filter.at, filter.subject = nil, action.subject end -- leadership
  local site = { key = key, filter = filter, kind = action.kind, timeout_ms = action.timeout_ms,
    losses = list_losses(action), role = get_role(action), is_recovery = key ~= ordinary_key,
    ordinary_key = ordinary_key, occurrences = {}, count = 0, stride = 1 }
  self.by_key[key] = site
  table.insert(self.sites, site)
  return site
end

-- Keeps the first occurrence and an evenly spaced sample of the others.
local function add_occurrence(site, occurrence)
  site.count = site.count + 1
  if (site.count - 1) % site.stride ~= 0 then return end
  table.insert(site.occurrences, occurrence)
  if #site.occurrences > OCCURRENCES_MAX then
    for i = #site.occurrences // 2 * 2, 2, -2 do table.remove(site.occurrences, i) end
    site.stride = site.stride * 2
  end
end

function Survey:add(action)
  local filter_key = ("%s %s %s"):format(action.at, action.call, action.point)
  local nth = (self.counts[filter_key] or 0) + 1
  self.counts[filter_key] = nth

  local key = ("%s %s %s"):format(filter_key, action.callers, action.error or "")
  local is_recovery = #fault_log.entries > (self.faults_seen[key] or 0)
  self.faults_seen[key] = #fault_log.entries
  local site_key = is_recovery and key .. " recovery" or key
  add_occurrence(self.by_key[site_key] or add_site(self, site_key, key, action),
    { nth = nth, time_ms = action.time_ms, node = action.node })

  if action.ttl_ms > 0 then self.limits_ms[action.ttl_ms] = true end
  -- The library derives the timeouts of its own calls from the time that happens to remain.
  if action.timeout_ms > 0 and get_role(action) == "script" and not action.call:find "^lease_" then
    self.limits_ms[action.timeout_ms] = true
  end
end

return new
