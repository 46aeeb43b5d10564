-- Decides which of the ready runs this node claims.
--
-- Every node distributes the runs over all nodes in the same way, and claims its own share. Only efficiency
-- depends on their agreement: the state machine gives a run to the first node that claims it, and a node that
-- leaves its share unclaimed, for whatever reason, is passed over.
local core = require "moonkeeper.core"
local nodes = require "moonkeeper.job.nodes"

local PATIENCE_MS = 1000 -- time for another node to claim its share
local AVOID_MS = 30000 -- time for which a retry waits for a slot on a node where it has not failed
local PROBE_MIN_MS, PROBE_MAX_MS = 1000, 60000
local PROBE_SUCCESSES = 10 -- runs that succeed elsewhere between two probes, unless runs are waiting
local TIER_AVOIDED, TIER_FAILING, TIER_EXCLUDED = 2, 100, 200
local NONE = {}

local me = core.info().id

local Placement = {}
Placement.__index = Placement

--- Returns true if a node satisfies a kind's definition and the overrides of a run.
function Placement.allows(definition, overrides, node)
  overrides = overrides or NONE
  -- A run that was queued under release 0.4 can have a `label`, which applies in addition to `labels`.
  if overrides.label and not nodes.allows({ labels = { overrides.label } }, node) then return false end
  return nodes.allows({ nodes = overrides.nodes or definition.nodes, user = definition.user,
    labels = overrides.labels or definition.labels }, node)
end

function Placement.new()
  return setmetatable({
    offline = {}, -- set of node IDs; unlike in the member list, a node whose state is unknown is online
    absent = {}, -- by node, the version of its worker record when it was passed over
    waits = {}, -- by class, { rank, since_ms, rival, rival_ms, passed }
  }, Placement)
end

--- Starts a round of decisions from the `workers` of a poll, which it modifies.
function Placement:begin(workers)
  self.workers, self.previous_waits, self.waits, self.is_deferring = {}, self.waits, {}, false
  for _, member in ipairs(core.members()) do
    local id, worker = member.id, workers[member.id]
    local is_present = worker and (id == me or not self.offline[id]) and self.absent[id] ~= worker.version
    if is_present and worker.slots > 0 and not nodes.is_draining(id) then
      worker.id, worker.is_leader = id, member.is_leader
      self.workers[#self.workers + 1] = worker
    end
  end
end

-- A run waits for a slot on a node of the lowest tier, even if nodes of a higher tier are idle.
local function tier_of(worker, class, definition, avoid)
  local tier, streak = 0, class.failing and class.failing[worker.id]
  if definition.leader == "prefer" and not worker.is_leader then tier = 1 end
  if definition.leader == "avoid" and worker.is_leader then return TIER_EXCLUDED end
  for position, node in ipairs(avoid) do
    if node == worker.id then tier = tier + position * TIER_AVOIDED end
  end
  if streak and streak.count >= definition.policy.failing_after then tier = tier + TIER_FAILING end
  return tier
end

-- The interval doubles, because it equals the time for which the node has been failing.
local function is_probe_due(streak)
  local interval_ms = math.min(math.max(streak.last_ms - streak.first_ms, PROBE_MIN_MS), PROBE_MAX_MS)
  return not streak.is_probing and core.cluster_time_ms() >= streak.last_ms + interval_ms
end

-- Returns the eligible workers of the lowest tier, and a failing worker that may try one run.
local function find_candidates(self, class, definition, wait)
  local candidates, lowest, probe = {}, math.huge, nil
  local avoid = core.now_ms() - wait.since_ms < AVOID_MS and class.avoid or NONE
  for _, worker in ipairs(self.workers) do
    if not wait.passed[worker.id] and Placement.allows(definition, class.placement, worker.id) then
      local tier = tier_of(worker, class, definition, avoid)
      if tier < lowest then candidates, lowest = {}, tier end
      if tier == lowest then candidates[#candidates + 1] = worker end
      local can_probe = tier >= TIER_FAILING and tier < TIER_EXCLUDED and worker.load < worker.slots
      if can_probe and is_probe_due(class.failing[worker.id]) then probe = worker end
    end
  end
  -- A run that has already failed is not put at risk again, unless it has waited for long.
  if lowest >= TIER_FAILING or avoid[1] then probe = nil end
  return candidates, probe
end

-- Nodes with equal utilization take turns, so that runs are spread even if they never coincide.
local function is_better(worker, other, definition)
  if definition.leader == "overflow" and worker.is_leader ~= other.is_leader then return other.is_leader end
  local difference = worker.load * other.slots - other.load * worker.slots
  if difference ~= 0 then return difference < 0 end
  return worker.last_claim < other.last_claim
end

local function choose(candidates, definition)
  local best
  for _, worker in ipairs(candidates) do
    if worker.load < worker.slots and (not best or is_better(worker, best, definition)) then best = worker end
  end
  return best
end

-- Passes over the worker that should take the first run of a class if it has not done so in time.
local function supervise(self, wait, worker)
  local rival = worker and worker.id ~= me and worker.id
  if rival ~= wait.rival then wait.rival, wait.rival_ms = rival, core.now_ms() end
  if not rival then return end
  self.is_deferring = true
  if core.now_ms() - wait.rival_ms < PATIENCE_MS then return end
  wait.passed[rival], self.absent[rival] = true, worker.version
end

--- Distributes the runs of a class, and returns this node's share of at most count_max. Classes must be
--- passed in order.
function Placement:share(class, definition, count_max)
  local wait = self.previous_waits[class.key]
  if not wait or wait.rank ~= class.rank then
    wait = { rank = class.rank, since_ms = core.now_ms(), passed = {} }
  end
  self.waits[class.key] = wait
  local candidates, probe = find_candidates(self, class, definition, wait)
  local is_probe_first = probe and class.successes - class.failing[probe.id].last_successes >= PROBE_SUCCESSES
  local share = 0
  for i = 1, class.startable do
    local worker = choose(candidates, definition)
    if probe and (is_probe_first or not worker) then worker, probe = probe, nil end
    if i == 1 then supervise(self, wait, worker) end
    if not worker or share == count_max then break end
    worker.load = worker.load + 1
    if worker.id == me then share = share + 1 end
  end
  return share
end

return Placement
