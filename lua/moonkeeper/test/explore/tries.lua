-- Turns the next try of a move into a fault, by choosing its length, its target and its other
-- options. Successive tries of one move vary these choices. planner.lua defines the terms, and like
-- that module, this one must iterate only over lists.
local KINDS = require "moonkeeper.test.fault_kinds"
local schedule = require "moonkeeper.test.explore.schedule"

-- Successive tries of a move cycle through these targets and statuses.
-- The actor is the node that makes the call, and "other" is a different node.
local TARGETS = { "actor", "actor", "actor", "leader", "actor", "actor", "other" }
local HTTP_STATUSES = { 503, 429, 500, 502, 504 }
local REMOVE <const> = false -- makes schedule.change remove a field
local DELAY_MAX_MS = 5000 -- the longest time between an action and its fault

-- The probabilities of the random choices.
local DELAY_CHANCE = 0.2
local RANDOM_TARGET_CHANCE = 0.2
local STATUS_CHANCE = 0.6

-- The lengths of faults. A length above or below a limit is the limit times a factor, to which a
-- random part of FACTOR_SPREAD is added.
-- For a TTL of 10 s, that is 11 to 15 s (plus the time of a failover), or 4 to 8 s.
local ABOVE_LIMIT_FACTOR = 1.1
local BELOW_LIMIT_FACTOR = 0.4
local FACTOR_SPREAD = 0.4
local FAILOVER_ELECTIONS = 3 -- the time of a failover, in election timeouts
local MEDIUM_FAULT_FAILOVERS = 4 -- the longest fault of medium length, in failovers
local SHORT_FAULT_MIN_MS = 10
local ALMOST_TIMEOUT_PERCENT = 95
local SLOW_REPLY_RATIO = 30 -- between the longest and the shortest delay

local tries = {}

local function pick(list)
  return list[math.random(#list)]
end

-- Returns a random integer between min and max, for which each order of magnitude is equally
-- likely.
local function log_uniform(min, max)
  return math.floor(min * (math.max(min, max) / min) ^ math.random())
end

-- Returns the item of a list for the try with this number, counting from 0 and wrapping around.
local function cycle(list, number)
  return list[number % #list + 1]
end

local function stop_short_of(timeout_ms)
  return timeout_ms * ALMOST_TIMEOUT_PERCENT // 100
end

local function scale_randomly(limit_ms, factor)
  return math.floor(limit_ms * (factor + FACTOR_SPREAD * math.random()))
end

-- Returns the lengths that the tries of a move cycle through. A bug usually needs a fault that
-- outlasts one limit, such as a TTL, by enough for another node to act, but ends before the next
-- limit. The lengths below a limit find the bugs that need the node to keep its lease.
local function list_lengths(move, interval, script_limits_ms)
  local survey = move.site.survey
  local failover_ms = FAILOVER_ELECTIONS * interval.election_ms
  local lengths = {}
  if survey.filter.point == "before" and survey.kind == "http" then
    -- A request is not sent after its timeout, so this is the longest pause that still lets it
    -- arrive.
    table.insert(lengths, stop_short_of(survey.timeout_ms))
  end
  -- The longest TTL comes before the sorted limits. A move gets only a few tries, and a default
  -- lease is longer than most timeouts, so otherwise no pause would last until another node has
  -- taken over.
  if (interval.longest_ttl_ms or 0) > 0 then
    table.insert(lengths, scale_randomly(interval.longest_ttl_ms, ABOVE_LIMIT_FACTOR) + failover_ms)
  end
  for _, limit_ms in ipairs(script_limits_ms) do
    table.insert(lengths, scale_randomly(limit_ms, ABOVE_LIMIT_FACTOR) + failover_ms)
  end
  for _, limit_ms in ipairs(script_limits_ms) do
    table.insert(lengths, scale_randomly(limit_ms, BELOW_LIMIT_FACTOR))
  end
  table.insert(lengths, log_uniform(failover_ms, MEDIUM_FAULT_FAILOVERS * failover_ms))
  table.insert(lengths, log_uniform(SHORT_FAULT_MIN_MS, failover_ms))
  table.insert(lengths, log_uniform(failover_ms, interval.fault_limit_ms))
  table.insert(lengths, math.random(interval.fault_limit_ms))
  return lengths
end

-- Returns max_ms for every second try of a move, and a random length for the others.
local function favor_longest(move, min_ms, max_ms)
  if move.tries % 2 == 0 then
    return max_ms
  end
  return log_uniform(min_ms, max_ms)
end

local function choose_length(move, interval, script_limits_ms)
  local limit_ms = interval.fault_limit_ms
  local timeout_ms = move.site.survey.timeout_ms
  if KINDS[move.fault].layer == "mock" then
    -- The failure of a mock must outlast the retries and backoff of the script.
    return favor_longest(move, FAILOVER_ELECTIONS * interval.election_ms, limit_ms)
  elseif move.fault == "slow_reply" and timeout_ms > 0 then
    limit_ms = math.min(limit_ms, stop_short_of(timeout_ms))
    local shortest_ms = limit_ms // SLOW_REPLY_RATIO + 1 -- log_uniform needs a positive minimum.
    return favor_longest(move, shortest_ms, limit_ms)
  end
  local lengths = list_lengths(move, interval, script_limits_ms)
  -- A pause starts with the first lengths, which are the most promising for it. Other moves get too
  -- few tries to cover the list, so they start at a random position.
  if move.fault == "pause" then
    move.first_length = 0
  elseif not move.first_length then
    move.first_length = math.random(#lengths)
  end
  return math.min(cycle(lengths, move.first_length + move.tries), limit_ms)
end

-- Returns the fields that aim a fault at one occurrence of a site.
function tries.make_filter(site, occurrence)
  local changes = { nth = occurrence.nth, delay_ms = occurrence.delay_ms }
  if changes.nth == 1 then
    changes.nth = REMOVE -- The text of a schedule omits the default.
  end
  return schedule.change(site.survey.filter, changes)
end

-- Chooses the node that a fault hits, and whether it does so only some time after the action.
local function aim_at_node(fault, move)
  local target = cycle(TARGETS, move.tries)
  -- Many moves get only one try, which would otherwise always hit the actor.
  if move.tries == 0 and math.random() < RANDOM_TARGET_CHANCE then
    target = pick(TARGETS)
  end
  if target ~= "actor" then
    fault.target = target
  end
  local may_delay = fault.point and fault.point ~= "before" and move.tries > 0
  if may_delay and math.random() < DELAY_CHANCE then
    fault.delay_ms = log_uniform(1, DELAY_MAX_MS)
  end
end

-- Returns the argument of c:inject for the next try of a move. A kind with `call` spoils a single
-- call, one with `hits_all` affects every node, and any other needs a target node.
---@param move planner.Move
---@param script_limits_ms integer[] The TTLs and timeouts of the scripts, sorted.
function tries.make_fault(move, occurrence, interval, script_limits_ms)
  local fault = tries.make_filter(move.site, occurrence)
  fault.fault = move.fault
  if move.site.interval_number > 1 then
    fault.interval = move.site.interval_number
  end
  local kind = KINDS[move.fault]
  local options = kind.options or {}
  if options.for_ms then
    fault.for_ms = choose_length(move, interval, script_limits_ms)
  end
  if options.status and move.site.survey.kind == "http" then
    -- Without a status, a broken server refuses connections.
    if kind.call or math.random() < STATUS_CHANCE then
      fault.status = cycle(HTTP_STATUSES, move.tries)
    end
  end
  if kind.hits_all then
    return fault
  elseif fault.mock then
    -- The site is a whole mock (see planner.lua), so there is no actor, and the nodes take turns.
    fault.target = move.tries % interval.nodes + 1
    return fault
  elseif kind.call then
    -- A fault of a call always applies at "before", and accepts no point.
    fault.point = nil
    return fault
  end
  aim_at_node(fault, move)
  if move.fault == "clock_step" then
    -- The chosen length becomes the size of the step, so a new duration is chosen.
    fault.by_ms = fault.for_ms * pick { -1, 1 }
    fault.for_ms = log_uniform(interval.election_ms, interval.fault_limit_ms)
  end
  return fault
end

--- Returns a copy of a fault that hits the node that makes the call, without a delay.
function tries.aim_at_actor(fault)
  return schedule.change(fault, { target = REMOVE, delay_ms = REMOVE })
end

return tries
