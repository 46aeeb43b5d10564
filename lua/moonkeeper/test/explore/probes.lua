-- Plans the probes of a search: its first schedules, each with one early fault that makes the
-- election hooks and the start of exclusive work run. In a settled cluster, no other run would show
-- the planner that code.
--
-- The planner prefers the first probe that makes a call, so the mildest fault comes first. After a
-- transfer, for example, the cluster still has a quorum if a second fault hits the new leader.

-- Each probe uses the first fault of its list that the test permits.
local HANDOVERS = { "transfer", "drain" }
-- These also cause the events about the quorum and the members.
local ISOLATIONS = { "partition", "pause" }
local EXITS = { "crash", "restart", "power_loss" }

-- A probe starts and ends early enough for the calls that follow to be part of the interval.
local START_PERCENT = 10
local ISOLATION_PERCENT = 50
local ISOLATION_MIN_ELECTIONS = 2.2 -- A member is offline after two election timeouts.
-- An isolation that replaces a handover ends as soon as there is a new leader.
local HANDOVER_ELECTIONS = 1.1

local function find_permitted(names, interval)
  for _, name in ipairs(names) do
    for _, permitted in ipairs(interval.faults) do
      if name == permitted then
        return name
      end
    end
  end
end

-- Adds the probes for the interval with this number. A fault without a target hits the leader.
local function add_probes(probes, run, number)
  local interval = run.intervals[number]
  local isolation_ms = math.max(
    interval.for_ms * ISOLATION_PERCENT // 100,
    math.floor(ISOLATION_MIN_ELECTIONS * interval.election_ms)
  )
  local function add(names, fault)
    fault.fault = find_permitted(names, interval)
    if fault.fault then
      fault.delay_ms = interval.for_ms * START_PERCENT // 100
      fault.interval = number > 1 and number or nil
      table.insert(probes, { seed = run.seed, faults = { fault } })
    end
  end
  if find_permitted(HANDOVERS, interval) then
    add(HANDOVERS, {})
  else
    add(ISOLATIONS, { for_ms = math.floor(HANDOVER_ELECTIONS * interval.election_ms) })
  end
  add(ISOLATIONS, { for_ms = isolation_ms })
  add(ISOLATIONS, { for_ms = isolation_ms, target = "other" })
  -- Each holder of a singleton exits once. If the leader is one of them, the last probe covers it.
  for _, holder in ipairs(interval.holders) do
    if holder ~= interval.leader then
      add(EXITS, { target = holder })
    end
  end
  add(EXITS, {})
end

--- Returns a list of at most count_max { seed, faults }.
---@param run search.Run A run without faults that has passed.
return function(run, count_max)
  local probes = {}
  for number in ipairs(run.intervals) do
    add_probes(probes, run, number)
  end
  return table.move(probes, 1, math.min(#probes, count_max), 1, {})
end
