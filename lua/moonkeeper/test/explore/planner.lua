-- Chooses the fault schedules of an exploration.
--
-- A move is a kind of fault at a site (survey.lua). A search can afford far fewer runs than there are moves,
-- occurrences and durations, so each move has a weight, and the planner always takes the move that has been
-- tried least in proportion to its weight. This spreads the faults over the source lines.
--
-- The simulation is deterministic, so a schedule that repeats the first faults of an earlier run also repeats
-- its actions up to the next fault. That lets the planner aim at recovery code that only a fault can reach.
--
-- A run is { seed, faults, intervals }, where `intervals` is the report of c:explore. This module runs
-- outside the simulator, where the order of pairs() varies, so it must iterate only over lists.
local KINDS = require "moonkeeper.test.fault_kinds"
local schedule = require "moonkeeper.test.explore.schedule"

-- The move "heal" ends an earlier fault at the action instead of adding one.
local HEAL = { weights = { effect = 1, after = 2 } }
local KIND_WEIGHTS = {
  http = 1.5,
  socket = 1.5,
  program = 1.5,
  write = 1,
  message = 1,
  read = 0.7,
  file = 0.7,
  acquire = 0.7,
  release = 0.5,
  time = 1,
}
local ROLE_WEIGHTS = { script = 1, library = 0.3, background = 0.08 }
-- After a fault, a call can find unusual state. A call that only a fault leads to is error handling, which
-- has probably never been tested.
local RECOVERY_WEIGHT, ERROR_HANDLING_WEIGHT = 0.4, 1.5

-- Successive tries of a move take these targets in turn.
local TARGETS = { "actor", "actor", "actor", "leader", "actor", "actor", "other" }
local HTTP_STATUSES = { 503, 429, 500, 502, 504 }
local DELAY_CHANCE, DELAY_MAX_MS = 0.2, 5000
local SOURCES_MAX = 16 -- runs that are remembered for each site

local Planner = {}
Planner.__index = Planner

local function new()
  return setmetatable({
    moves = {}, -- { site, fault, weight, tries, rank }
    sites = {}, -- by interval and key: { interval, survey, sources, moves }
    limits_ms = {}, -- sorted TTLs and timeouts
    has_limit = {},
    planned = {}, -- set of the texts of all schedules so far
  }, Planner)
end

local function pick(list)
  return list[math.random(#list)]
end

local function log_uniform(min, max)
  return math.floor(min * (math.max(min, max) / min) ^ math.random())
end

-- ---- learning from runs --------------------------------------------------------------------------

local function set_rank(move)
  move.rank = (move.tries + math.random()) / move.weight
end

local function is_possible(name, survey, interval)
  local kind = KINDS[name] or HEAL
  if name == "move" then
    return interval.has_singletons
  end
  if kind.times_out and survey.timeout_ms > interval.fault_limit_ms then
    return false
  end
  return not kind.can_hit or survey.possible[name]
end

local function add_moves(self, site, interval)
  local survey = site.survey
  local weight = KIND_WEIGHTS[survey.kind] * ROLE_WEIGHTS[survey.role]
  if survey.is_recovery then
    local ordinary = self.sites[site.interval .. " " .. survey.ordinary_key]
    local is_usual = ordinary and #ordinary.sources[1].run.faults == 0
    weight = weight
      * ((is_usual or survey.role ~= "script") and RECOVERY_WEIGHT or ERROR_HANDLING_WEIGHT)
  end
  local point = survey.filter.mock and "idle" or survey.filter.point or "after"
  local names = table.move(interval.faults, 1, #interval.faults, 1, {})
  if survey.is_recovery then
    table.insert(names, "heal")
  end
  for _, name in ipairs(names) do
    local fault_weight = (KINDS[name] or HEAL).weights[point]
    if fault_weight and is_possible(name, survey, interval) then
      local move = { site = site, fault = name, weight = weight * fault_weight, tries = 0 }
      set_rank(move)
      table.insert(site.moves, move)
      table.insert(self.moves, move)
    end
  end
end

local function add_source(self, run, number, survey)
  local key = number .. " " .. survey.key
  local site = self.sites[key]
  if not site then
    site = { interval = number, survey = survey, sources = {}, sources_seen = 0, moves = {} }
    self.sites[key] = site
    add_moves(self, site, run.intervals[number])
  end
  local source = { run = run, site = site, occurrences = survey.occurrences }
  table.insert(run.sources, source)
  -- The first source has the fewest faults and is always kept. The others are a uniform sample.
  site.sources_seen = site.sources_seen + 1
  local slot = site.sources_seen
  if slot > SOURCES_MAX then
    slot = math.random(2, site.sources_seen)
  end
  if slot <= SOURCES_MAX then
    site.sources[slot] = source
  end
end

-- Some bugs do not depend on any action, so faults can also be aimed at a time.
local function survey_time(interval)
  local occurrences = {}
  for i = 1, 4 do
    local delay_ms = math.random(0, math.max(0, interval.for_ms - 1))
    occurrences[i] = { delay_ms = delay_ms, time_ms = interval.start_ms + delay_ms }
  end
  return {
    key = "time",
    filter = {},
    kind = "time",
    role = "script",
    timeout_ms = 0,
    possible = {},
    occurrences = occurrences,
  }
end

-- A mock can also break on a standby, or while it runs without further calls. The first occurrence is the
-- start of the interval, so that the other faults of a schedule find the host already broken.
local function survey_mock(interval, mock)
  local survey = survey_time(interval)
  survey.key, survey.filter = "mock " .. mock.name, { mock = mock.name }
  survey.kind, survey.possible = mock.kind, mock.possible
  survey.occurrences[1] = { time_ms = interval.start_ms }
  return survey
end

--- Makes the actions of a run that passed available as targets.
function Planner:learn(run)
  run.sources, run.hits = {}, {}
  for number, interval in ipairs(run.intervals) do
    for _, hit in ipairs(interval.hits or {}) do
      table.insert(run.hits, hit)
    end
    for _, limit_ms in ipairs(interval.limits_ms or {}) do
      if not self.has_limit[limit_ms] then
        table.insert(self.limits_ms, limit_ms)
      end
      self.has_limit[limit_ms] = true
    end
    for _, survey in ipairs(interval.sites or {}) do
      add_source(self, run, number, survey)
    end
    if #run.faults == 0 then
      add_source(self, run, number, survey_time(interval))
      for _, mock in ipairs(interval.mocks or {}) do
        add_source(self, run, number, survey_mock(interval, mock))
      end
    end
  end
  table.sort(self.limits_ms)
  table.sort(run.hits, function(a, b)
    if a.time_ms ~= b.time_ms then
      return a.time_ms < b.time_ms
    end
    return a.position < b.position
  end)
end

-- ---- choosing one fault --------------------------------------------------------------------------

-- Returns the lengths that successive tries of a move take in turn. A bug usually needs a fault that outlasts
-- one limit, such as a TTL, by enough for another node to act, but ends before the next limit. The lengths
-- below a limit find the bugs that need the node to keep its lease.
local function list_lengths(self, move, interval)
  local survey, failover_ms, lengths = move.site.survey, 3 * interval.election_ms, {}
  if survey.filter.point == "before" and survey.kind == "http" then
    table.insert(lengths, survey.timeout_ms * 19 // 20) -- A request is not sent after its timeout.
  end
  for _, limit_ms in ipairs(self.limits_ms) do
    table.insert(lengths, math.floor(limit_ms * (1.1 + 0.4 * math.random())) + failover_ms)
  end
  for _, limit_ms in ipairs(self.limits_ms) do
    table.insert(lengths, math.floor(limit_ms * (0.4 + 0.4 * math.random())))
  end
  table.insert(lengths, log_uniform(failover_ms, 4 * failover_ms))
  table.insert(lengths, log_uniform(10, failover_ms))
  table.insert(lengths, log_uniform(failover_ms, interval.fault_limit_ms))
  table.insert(lengths, math.random(interval.fault_limit_ms))
  return lengths
end

local function choose_length(self, move, interval)
  local limit_ms, timeout_ms = interval.fault_limit_ms, move.site.survey.timeout_ms
  local takes_longest = move.tries % 2 == 0
  if KINDS[move.fault].layer == "mock" then -- It must outlast the retries and backoff of the script.
    return takes_longest and limit_ms or log_uniform(3 * interval.election_ms, limit_ms)
  elseif move.fault == "slow_reply" and timeout_ms > 0 then
    limit_ms = math.min(limit_ms, timeout_ms * 19 // 20)
    return takes_longest and limit_ms or log_uniform(limit_ms // 30 + 1, limit_ms)
  end
  local lengths = list_lengths(self, move, interval)
  -- Only a pause depends on the order of the list. Other moves get fewer tries, so they start anywhere.
  move.first_length = move.first_length or (move.fault == "pause" and 0 or math.random(#lengths))
  return math.min(lengths[(move.first_length + move.tries) % #lengths + 1], limit_ms)
end

local function make_filter(site, occurrence)
  return schedule.change(
    site.survey.filter,
    { nth = occurrence.nth ~= 1 and occurrence.nth, delay_ms = occurrence.delay_ms }
  )
end

local function make_fault(self, move, occurrence, interval)
  local fault = make_filter(move.site, occurrence)
  fault.fault, fault.interval = move.fault, move.site.interval > 1 and move.site.interval or nil
  local kind = KINDS[move.fault]
  local options = kind.options or {}
  if options.for_ms then
    fault.for_ms = choose_length(self, move, interval)
  end
  -- Without a status, a broken server refuses connections.
  if options.status and move.site.survey.kind == "http" and (kind.call or math.random() < 0.6) then
    fault.status = HTTP_STATUSES[move.tries % #HTTP_STATUSES + 1]
  end
  if kind.hits_all then
    return fault
  elseif fault.mock then
    fault.target = move.tries % interval.nodes + 1
    return fault
  elseif kind.call then
    fault.point = nil
    return fault
  end
  local target = TARGETS[move.tries % #TARGETS + 1]
  if move.tries == 0 and math.random() < 0.2 then
    target = pick(TARGETS)
  end
  if target ~= "actor" then
    fault.target = target
  end
  if
    fault.point
    and fault.point ~= "before"
    and move.tries > 0
    and math.random() < DELAY_CHANCE
  then
    fault.delay_ms = log_uniform(1, DELAY_MAX_MS)
  end
  if move.fault == "clock_step" then
    fault.by_ms = fault.for_ms * pick { -1, 1 }
    fault.for_ms = log_uniform(interval.election_ms, interval.fault_limit_ms)
  end
  return fault
end

local function count_try(move)
  move.tries = move.tries + 1
  set_rank(move)
end

-- ---- choosing a schedule -------------------------------------------------------------------------

-- Returns the faults of a run that began before a time, and their hits.
local function list_earlier_faults(run, time_ms)
  local faults, hits = {}, {}
  for i, hit in ipairs(run.hits) do
    if hit.time_ms <= time_ms then
      faults[i], hits[i] = run.faults[hit.position], hit
    end
  end
  return faults, hits
end

-- Makes a fault that is active on another node end at the occurrence. Returns false if there is none.
local function heal_at(faults, hits, site, occurrence)
  for i, hit in ipairs(hits) do
    if
      hit.healed_ms
      and hit.healed_ms > occurrence.time_ms
      and hit.node ~= occurrence.node
      and (faults[i].interval or 1) == site.interval
      and KINDS[faults[i].fault].options.heal_at
    then
      faults[i] = schedule.change(faults[i], { heal_at = make_filter(site, occurrence) })
      return true
    end
  end
  return false
end

-- Adds faults after time_ms. Their occurrences are those of the source run, so they are only approximate.
local function add_later_faults(self, faults, run, time_ms, count)
  while #faults < count do
    local best, later
    for _, source in ipairs(run.sources) do
      local last = source.occurrences[#source.occurrences]
      for _, move in ipairs(last.time_ms > time_ms and source.site.moves or {}) do
        if move.fault ~= "heal" and (not best or move.rank < best.rank) then
          best, later = move, source
        end
      end
    end
    if not best then
      return
    end
    local occurrence
    for i = #later.occurrences, 1, -1 do -- Early occurrences leave room for further faults.
      local candidate = later.occurrences[i]
      if candidate.time_ms <= time_ms then
        break
      end
      if not occurrence or math.random() < 0.6 then
        occurrence = candidate
      end
    end
    table.insert(faults, make_fault(self, best, occurrence, run.intervals[best.site.interval]))
    count_try(best)
    time_ms = occurrence.time_ms
  end
end

-- Returns { seed, faults } for a schedule that contains the move, or nil if the choices allow none.
local function plan_move(self, move)
  local site = move.site
  local source = math.random() < 0.6 and not site.survey.is_recovery and site.sources[1]
    or pick(site.sources)
  local occurrence = math.random() < 0.4 and source.occurrences[1] or pick(source.occurrences)
  local interval = source.run.intervals[site.interval]
  local faults, hits = list_earlier_faults(source.run, occurrence.time_ms)
  if move.fault == "heal" then
    if not heal_at(faults, hits, site, occurrence) then
      return nil
    end
  elseif #faults < interval.max_faults then
    table.insert(faults, make_fault(self, move, occurrence, interval))
  else
    return nil
  end
  add_later_faults(self, faults, source.run, occurrence.time_ms, math.random(interval.max_faults))
  return { seed = source.run.seed, faults = faults }
end

--- Returns a new schedule as { seed, faults }, or nil if no further one can be found.
function Planner:next()
  for _ = 1, 100 do
    local best
    for _, move in ipairs(self.moves) do
      if not best or move.rank < best.rank then
        best = move
      end
    end
    if not best then
      return nil
    end
    local run = plan_move(self, best)
    count_try(best)
    local text = run and run.seed .. " " .. schedule.format(run.faults)
    if text and not self.planned[text] then
      self.planned[text] = true
      return run
    end
  end
end

return new
