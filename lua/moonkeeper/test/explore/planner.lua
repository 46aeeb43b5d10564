-- Chooses the fault schedules of an exploration.
--
-- The search passes each run that has passed to learn(), and calls next() for each new schedule.
--
--   schedule    A list of faults.
--   site        A place at which a fault can be aimed. survey.lua defines sites and their
--               occurrences.
--   survey      One run's description of a site. Its `filter` has the fields that aim a fault
--               there.
--   source      A run that has reached a site, with the occurrences in that run.
--   hit         The record of when, and on which node, a fault of a run occurred.
--   aim         One occurrence, with its source.
--   move        A kind of fault at a site, such as a crash after that POST. Each use of it is a
--               try.
--
-- A search can afford far fewer runs than there are moves, occurrences and durations, so each move
-- has a weight, and the planner always takes the move that has been tried least in proportion to
-- its weight. This spreads the faults over the source lines. To turn the move into a schedule, the
-- planner:
--
--   1. picks a source of the site, and one of its occurrences;
--   2. copies the seed of that run, and the faults that began before the occurrence;
--   3. adds the fault of the move;
--   4. adds the best moves at later occurrences, up to a random length of the schedule.
--
-- A short search cannot rely on weights to hit a reaction, which is a call that a probe
-- (probes.lua) has caused. Each reaction therefore first gets the BASIC_FAULTS, one in each
-- schedule.
--
-- The simulation is deterministic, so a schedule that repeats the first faults of an earlier run
-- also repeats its actions up to the next fault. That lets the planner aim at recovery code that
-- only a fault can reach.
--
-- A run is one execution of the test (search.lua). This module runs outside the simulator, where
-- the order of pairs() varies, so it must iterate only over lists.
local KINDS = require "moonkeeper.test.fault_kinds"
local schedule = require "moonkeeper.test.explore.schedule"
local tries = require "moonkeeper.test.explore.tries"

-- The move "heal" ends an earlier fault at the action instead of adding one.
local HEAL = { weights = { effect = 1, after = 2 } }
-- The weight of a move is the product of the weights of its kind of call, its role and its fault. A
-- crash after a script's HTTP call weighs 1.5 * 1 * 6, where 6 is KINDS.crash.weights.after.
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
-- The role tells who makes the call: the script, a task of the library, or moonkeeper's continual
-- upkeep.
local ROLE_WEIGHTS = { script = 1, library = 0.3, background = 0.08 }
-- After a fault, a call can find unusual state. A call that only a fault leads to is error
-- handling, which has probably never been tested.
local RECOVERY_WEIGHT = 0.4
local ERROR_HANDLING_WEIGHT = 1.5

local FAILURES = { "http_error", "exit_error", "file_error", "refuse", "lose_request" }
-- The distinct ways in which a call can go wrong, with the most revealing first. Each uses the
-- first of its faults that is possible. It is aimed at the first occurrence of a reaction, or with
-- hits_last at the last one, and it spares reads unless it has applies_to_reads.
local BASIC_FAULTS = {
  -- The call fails without an effect.
  { point = "before", names = FAILURES, applies_to_reads = true },
  -- Another node takes over before the call is made.
  { point = "before", names = { "pause" } },
  -- The script forgets that it has made the call.
  { point = "after", names = { "crash", "power_loss" } },
  -- The call fails although it has taken effect.
  { point = "before", names = { "partial_output", "reset", "lose_reply" } },
  -- The request arrives after its timeout, and after the requests of other nodes.
  { point = "before", names = { "late_request" } },
  -- The call keeps failing, on every node that takes over.
  { point = "before", names = { "dependency_down", "host_error" } },
  -- The call fails, and no later event leads to another one.
  { point = "before", names = FAILURES, hits_last = true },
  -- The leader changes during the call.
  { point = "before", names = { "transfer", "partition" } },
  -- The call is never made.
  { point = "before", names = { "crash", "power_loss" } },
  -- The call returns an error instead of a status.
  { point = "before", names = { "refuse", "start_error" } },
  -- Later calls overtake it.
  { point = "before", names = { "slow_reply" } },
}
-- One in this many schedules follows the weights even while basic faults remain.
local WEIGHTED_PERIOD = 4

local SOURCES_MAX = 16 -- runs that are remembered for each site
local TIME_OCCURRENCES = 4 -- random times of an interval at which faults are aimed
local PLAN_ATTEMPTS_MAX = 100 -- moves that are tried in order to find one new schedule

-- The probabilities of the random choices.
local FIRST_SOURCE_CHANCE = 0.6
local FIRST_OCCURRENCE_CHANCE = 0.4
local EARLIER_OCCURRENCE_CHANCE = 0.6

---@class planner.Site What all runs have shown about one site.
---@field interval_number integer
---@field survey survey.Site Its description by the first run that reached it.
---@field sources planner.Source[] A sample of the runs that reached it.
---@field sources_seen integer Number of all such runs.
---@field moves planner.Move[]

---@class planner.Source The occurrences of a site in one run.
---@field run search.Run
---@field site planner.Site
---@field occurrences survey.Occurrence[]

---@class planner.Move
---@field site planner.Site
---@field fault string The name of a kind of fault, or "heal".
---@field weight number
---@field tries integer
---@field rank number The move with the lowest rank is taken next.
---@field first_length integer? Offset in the list of lengths at which its tries begin (tries.lua).

---@class planner.Planner
---@field moves planner.Move[]
---@field sites table<string, planner.Site> By the number of the interval and the key of the survey.
---@field limits_ms integer[] The TTLs and timeouts of the scripts, sorted.
---@field has_limit table<integer, true> The same values as a set.
---@field planned table<string, true> The seeds and texts of all schedules so far.
---@field basic_tries {move: planner.Move, aim: table}[] The remaining basic faults, in order.
---@field turns integer Number of calls of next().
local Planner = {}
Planner.__index = Planner

local function new()
  return setmetatable({
    moves = {},
    sites = {},
    limits_ms = {},
    has_limit = {},
    planned = {},
    basic_tries = {},
    turns = 0,
  }, Planner)
end

local function pick(list)
  return list[math.random(#list)]
end

-- ---- learning from runs -------------------------------------------------------------------------

-- The lowest rank is taken next, so twice the weight yields twice the tries. The random part breaks
-- ties.
local function set_rank(move)
  move.rank = (move.tries + math.random()) / move.weight
end

local function count_try(move)
  move.tries = move.tries + 1
  set_rank(move)
end

local function get_kind(name)
  return KINDS[name] or HEAL
end

local function is_possible(name, survey, interval)
  local kind = get_kind(name)
  -- The fault named "move" moves singletons to another node. It is unrelated to the moves of the
  -- planner.
  if name == "move" then
    return #interval.holders > 0
  end
  if kind.times_out and survey.timeout_ms > interval.fault_limit_ms then
    return false
  end
  -- A kind with can_hit applies only to some calls, and the survey tells whether this is one of
  -- them.
  return not kind.can_hit or survey.possible[name]
end

-- A call has an ordinary site, and may also have a recovery site for its first occurrence after a
-- fault. Returns the key of the ordinary one for either of them.
local function get_ordinary_key(site)
  return site.interval_number .. " " .. site.survey.ordinary_key
end

---@param self planner.Planner
local function weigh_site(self, site)
  local survey = site.survey
  local weight = KIND_WEIGHTS[survey.kind] * ROLE_WEIGHTS[survey.role]
  if not survey.is_recovery then
    return weight
  end
  local ordinary = self.sites[get_ordinary_key(site)]
  local occurs_without_faults = ordinary and #ordinary.sources[1].run.faults == 0
  if survey.role == "script" and not occurs_without_faults then
    return weight * ERROR_HANDLING_WEIGHT
  end
  return weight * RECOVERY_WEIGHT
end

---@param self planner.Planner
local function add_moves(self, site, interval)
  local survey = site.survey
  local weight = weigh_site(self, site)
  local point = survey.filter.point or "after"
  if survey.filter.mock then
    -- The site stands for a whole mock (see survey_mock), and has no call.
    point = "idle"
  end
  local names = table.move(interval.faults, 1, #interval.faults, 1, {})
  if survey.is_recovery then
    table.insert(names, "heal")
  end
  for _, name in ipairs(names) do
    local fault_weight = get_kind(name).weights[point]
    if fault_weight and is_possible(name, survey, interval) then
      local move = { site = site, fault = name, weight = weight * fault_weight, tries = 0 }
      set_rank(move)
      table.insert(site.moves, move)
      table.insert(self.moves, move)
    end
  end
end

---@param self planner.Planner
local function add_source(self, run, interval_number, survey)
  local key = interval_number .. " " .. survey.key
  local site = self.sites[key]
  if not site then
    site = {
      interval_number = interval_number,
      survey = survey,
      sources = {},
      sources_seen = 0,
      moves = {},
    }
    self.sites[key] = site
    add_moves(self, site, run.intervals[interval_number])
  end
  local source = { run = run, site = site, occurrences = survey.occurrences }
  table.insert(run.sources, source)
  -- The first source has the fewest faults and is always kept. The others are a uniform sample
  -- (reservoir sampling): when the list is full, a source gets a random slot, and is dropped if
  -- that is beyond the end.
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
  for i = 1, TIME_OCCURRENCES do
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

-- A mock can also break on a node that does not use it yet, or while it runs without further calls.
-- The first occurrence is the start of the interval, so that the other faults of a schedule find
-- the host already broken.
local function survey_mock(interval, mock)
  local survey = survey_time(interval)
  survey.key = "mock " .. mock.name
  survey.filter = { mock = mock.name }
  survey.kind = mock.kind
  survey.possible = mock.possible
  survey.occurrences[1] = { time_ms = interval.start_ms }
  return survey
end

--- Makes the actions of a run that passed available as targets, and adds `sources` and `hits` to
--- the run.
function Planner:learn(run)
  run.sources = {}
  run.hits = {}
  for interval_number, interval in ipairs(run.intervals) do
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
      add_source(self, run, interval_number, survey)
    end
    if #run.faults == 0 then
      add_source(self, run, interval_number, survey_time(interval))
      for _, mock in ipairs(interval.mocks or {}) do
        add_source(self, run, interval_number, survey_mock(interval, mock))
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

--- Returns true if some fault is possible in the interval with this number.
function Planner:has_moves(interval_number)
  for _, move in ipairs(self.moves) do
    if move.site.interval_number == interval_number then
      return true
    end
  end
  return false
end

-- ---- choosing a schedule ------------------------------------------------------------------------

-- Returns the faults of a run that began before a time, and their hits. The hits of a run are
-- sorted by time, so neither list has holes.
local function list_earlier_faults(run, time_ms)
  local faults = {}
  local hits = {}
  for i, hit in ipairs(run.hits) do
    if hit.time_ms <= time_ms then
      faults[i] = run.faults[hit.position]
      hits[i] = hit
    end
  end
  return faults, hits
end

-- Makes a fault that is active on another node end at the occurrence. Returns false if there is
-- none.
local function heal_at(faults, hits, site, occurrence)
  for i, hit in ipairs(hits) do
    local is_active = hit.healed_ms and hit.healed_ms > occurrence.time_ms
    local is_elsewhere = hit.node ~= occurrence.node
    local is_in_interval = (faults[i].interval or 1) == site.interval_number
    local is_candidate = is_active and is_elsewhere and is_in_interval
    if is_candidate and KINDS[faults[i].fault].options.heal_at then
      faults[i] = schedule.change(faults[i], { heal_at = tries.make_filter(site, occurrence) })
      return true
    end
  end
  return false
end

local function outranks(move, best)
  return not best or move.rank < best.rank
end

-- Returns the best move whose site occurs in the run after time_ms, and its source, or nil.
local function find_later_move(run, time_ms)
  local best, best_source
  for _, source in ipairs(run.sources) do
    local last = source.occurrences[#source.occurrences]
    if last.time_ms > time_ms then
      for _, move in ipairs(source.site.moves) do
        if move.fault ~= "heal" and outranks(move, best) then
          best = move
          best_source = source
        end
      end
    end
  end
  return best, best_source
end

-- Returns an occurrence after time_ms. Early ones are more likely, as they leave room for further
-- faults.
local function choose_later_occurrence(source, time_ms)
  local occurrence
  for i = #source.occurrences, 1, -1 do
    local candidate = source.occurrences[i]
    if candidate.time_ms <= time_ms then
      break
    end
    if not occurrence or math.random() < EARLIER_OCCURRENCE_CHANCE then
      occurrence = candidate
    end
  end
  return occurrence
end

-- Adds faults after time_ms, until there are `count` in all. Their occurrences come from the source
-- run, which did not have the new faults, so they are only approximate.
---@param self planner.Planner
local function add_later_faults(self, faults, run, time_ms, count)
  while #faults < count do
    local move, source = find_later_move(run, time_ms)
    if not move then
      return
    end
    local occurrence = choose_later_occurrence(source, time_ms)
    local interval = run.intervals[move.site.interval_number]
    table.insert(faults, tries.make_fault(move, occurrence, interval, self.limits_ms))
    count_try(move)
    time_ms = occurrence.time_ms
  end
end

local function choose_source(site)
  if math.random() < FIRST_SOURCE_CHANCE and not site.survey.is_recovery then
    return site.sources[1]
  end
  return pick(site.sources)
end

local function choose_occurrence(source)
  if math.random() < FIRST_OCCURRENCE_CHANCE then
    return source.occurrences[1]
  end
  return pick(source.occurrences)
end

-- Returns { seed, faults } for a schedule that contains the move, or nil if the choices allow none.
-- The caller counts the try of this move, even in that case, so that an impossible move loses its
-- rank.
---@param self planner.Planner
local function plan_move(self, move)
  local site = move.site
  local source = choose_source(site)
  local occurrence = choose_occurrence(source)
  local interval = source.run.intervals[site.interval_number]
  local faults, hits = list_earlier_faults(source.run, occurrence.time_ms)
  if move.fault == "heal" then
    if not heal_at(faults, hits, site, occurrence) then
      return nil
    end
  elseif #faults < interval.max_faults then
    table.insert(faults, tries.make_fault(move, occurrence, interval, self.limits_ms))
  else
    return nil
  end
  add_later_faults(self, faults, source.run, occurrence.time_ms, math.random(interval.max_faults))
  return { seed = source.run.seed, faults = faults }
end

-- Records a schedule. Returns false if it has been planned before.
---@param self planner.Planner
local function record_if_new(self, run)
  local text = run.seed .. " " .. schedule.format(run.faults)
  local is_new = not self.planned[text]
  self.planned[text] = true
  return is_new
end

-- ---- basic faults -------------------------------------------------------------------------------

-- Returns true if the site is a call of a script that, without faults, is not made in the second
-- half of the interval. That admits the hooks of the first election, and excludes continual work.
---@param self planner.Planner
local function is_reaction(self, site)
  local at = site.survey.filter.at
  local is_script_line = site.survey.role == "script" and at and not at:find "^moonkeeper/"
  if not is_script_line then
    return false
  end
  local ordinary = self.sites[get_ordinary_key(site)]
  local source = ordinary and ordinary.sources[1]
  local occurs_without_faults = source and #source.run.faults == 0
  if not occurs_without_faults then
    return true
  end
  local interval = source.run.intervals[site.interval_number]
  local last = source.occurrences[#source.occurrences]
  return last.time_ms < interval.start_ms + interval.for_ms / 2
end

-- Returns { first, last } for each call with which the scripts have reacted to a probe. These are
-- the aims at its first occurrence in the first such probe, and at its last occurrence in the last
-- one.
---@param self planner.Planner
local function list_reactions(self, probes)
  local reactions = {}
  local by_key = {}
  local function add(aim)
    local key = get_ordinary_key(aim.source.site)
    local reaction = by_key[key]
    if not reaction then
      by_key[key] = { first = aim, last = aim }
      table.insert(reactions, by_key[key])
      return
    end
    -- The sources of a run are not in the order of time, because a call can have two sites.
    local first, last = reaction.first, reaction.last
    if aim.source.run == first.source.run and aim.occurrence.nth < first.occurrence.nth then
      reaction.first = aim
    end
    if aim.source.run ~= last.source.run or aim.occurrence.nth > last.occurrence.nth then
      reaction.last = aim
    end
  end
  for _, run in ipairs(probes) do
    for _, source in ipairs(run.sources or {}) do -- A probe that has failed has no sources.
      for _, occurrence in ipairs(source.occurrences) do
        local follows_fault = run.hits[1] and occurrence.time_ms >= run.hits[1].time_ms
        if follows_fault and is_reaction(self, source.site) then
          add { source = source, occurrence = occurrence }
        end
      end
    end
  end
  return reactions
end

-- Returns the move that causes a basic fault at a site, or nil.
local function find_basic_move(site, basic)
  local survey = site.survey
  local applies_to_kind = survey.kind ~= "read" or basic.applies_to_reads
  if survey.filter.point ~= basic.point or not applies_to_kind then
    return nil
  end
  for _, name in ipairs(basic.names) do
    for _, move in ipairs(site.moves) do
      if move.fault == name then
        return move
      end
    end
  end
end

--- Makes the following schedules try the basic faults at the calls that the probes have caused.
---@param probes search.Run[]
function Planner:aim_at_reactions(probes)
  local reactions = list_reactions(self, probes)
  for _, basic in ipairs(BASIC_FAULTS) do
    for _, reaction in ipairs(reactions) do
      local aim = basic.hits_last and reaction.last or reaction.first
      local move = find_basic_move(aim.source.site, basic)
      if move then
        table.insert(self.basic_tries, { move = move, aim = aim })
      end
    end
  end
end

-- Returns a schedule with the fault of the probe and then the move, or nil if the test permits only
-- one fault. No further fault is added, because it could repair the damage.
---@param self planner.Planner
local function plan_basic_try(self, move, aim)
  local run = aim.source.run
  local interval = run.intervals[move.site.interval_number]
  if interval.max_faults == 1 then
    return nil
  end
  local fault = tries.make_fault(move, aim.occurrence, interval, self.limits_ms)
  count_try(move)
  return { seed = run.seed, faults = { run.faults[1], tries.aim_at_actor(fault) } }
end

-- ---- the next schedule --------------------------------------------------------------------------

local function find_best_move(moves)
  local best
  for _, move in ipairs(moves) do
    if outranks(move, best) then
      best = move
    end
  end
  return best
end

--- Returns a new schedule as { seed, faults }, or nil if no further one can be found.
function Planner:next()
  self.turns = self.turns + 1
  while self.basic_tries[1] and self.turns % WEIGHTED_PERIOD ~= 0 do
    local try = table.remove(self.basic_tries, 1)
    local run = plan_basic_try(self, try.move, try.aim)
    if run and record_if_new(self, run) then
      return run
    end
  end
  for _ = 1, PLAN_ATTEMPTS_MAX do
    local best = find_best_move(self.moves)
    if not best then
      return nil
    end
    local run = plan_move(self, best)
    count_try(best)
    if run and record_if_new(self, run) then
      return run
    end
  end
end

return new
