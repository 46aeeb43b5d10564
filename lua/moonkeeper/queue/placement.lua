-- Decides which of the ready runs this node claims.
--
-- Every node distributes the runs over all nodes in the same way, and claims its own share. Only efficiency
-- depends on their agreement: the state machine gives a run to the first node that claims it, and a node that
-- leaves its share unclaimed, for whatever reason, is passed over.
local core = require "moonkeeper.core"
local nodes = require "moonkeeper.job.nodes"

local PATIENCE_MS = 1000 -- time for another node to claim its share
local AVOID_MS = 30000 -- longest wait of a retry for a slot on a node where it has not failed
local FAILING_AFTER = 2 -- failed attempts in a row from which a node keeps failing
local PROBE_MIN_MS, PROBE_MAX_MS = 1000, 60000
local PROBE_SUCCESSES = 10 -- runs that succeed elsewhere between two probes, unless runs are waiting
local TIER_AVOIDED, TIER_FAILING, TIER_BROKEN, TIER_EXCLUDED = 2, 50, 100, 200
local NONE = {}

local me = core.info().id

local Placement = {}
Placement.__index = Placement

--- Returns true if a node satisfies a kind's definition and the overrides of a run.
function Placement.allows(definition, overrides, node)
  overrides = overrides or NONE
  -- A run that was queued under release 0.4 can have a `label`, which applies in addition to `labels`.
  if overrides.label and not nodes.allows({ labels = { overrides.label } }, node) then
    return false
  end
  return nodes.allows({
    nodes = overrides.nodes or definition.nodes,
    user = definition.user,
    labels = overrides.labels or definition.labels,
  }, node)
end

--- Returns true if different runs have failed on a node while others succeeded on a node that still works,
--- unless an attempt is clearly outlasting those failures. `kind` is a record or a class.
function Placement.is_broken(kind, policy, node)
  local streak, witness = kind.failing[node] or NONE, kind.failing[kind.succeeded_on] or NONE
  if (streak.runs or 0) < policy.failing_after or (witness.runs or 0) >= FAILING_AFTER then
    return false
  end
  local probed_ms = streak.probe_ms and core.cluster_time_ms() - streak.probe_ms or 0
  return streak.last_successes > streak.first_successes
    and probed_ms < 2 * streak.longest_ms + PROBE_MIN_MS
end

function Placement.new()
  return setmetatable({
    offline = {}, -- set of node IDs; unlike in the member list, a node whose state is unknown is online
    absent = {}, -- by node, the version of its worker record when it was passed over
    passed_ms = -math.huge, -- when that last happened
    waits = {}, -- by class, { rank, rival, rival_ms, passed }
  }, Placement)
end

--- Starts a round of decisions from the `workers` of a poll, which it modifies.
function Placement:begin(workers)
  self.workers, self.previous_waits, self.waits, self.is_deferring = {}, self.waits, {}, false
  for _, member in ipairs(core.members()) do
    local id, worker = member.id, workers[member.id]
    local is_present = worker
      and (id == me or not self.offline[id])
      and self.absent[id] ~= worker.version
    if is_present and worker.slots > 0 and not nodes.is_draining(id) then
      worker.id, worker.is_leader = id, member.is_leader
      self.workers[#self.workers + 1] = worker
    end
  end
end

-- A run waits for a slot on a node of the lowest tier, even if nodes of a higher tier are idle.
local function tier_of(worker, class, definition, avoid)
  if definition.leader == "avoid" and worker.is_leader then
    return TIER_EXCLUDED
  end
  local tier = definition.leader == "prefer" and (worker.streak or not worker.is_leader) and 1 or 0
  for position, node in ipairs(avoid) do
    if node == worker.id then
      tier = tier + position * TIER_AVOIDED
    end
  end
  if not worker.streak then
    return tier
  end
  if Placement.is_broken(class, definition.policy, worker.id) then
    return tier + TIER_BROKEN
  end
  return class.is_last and tier + TIER_FAILING or tier
end

-- The interval doubles, because it equals the time for which the node has been failing.
local function is_probe_due(streak)
  local interval_ms =
    math.min(math.max(streak.last_ms - streak.first_ms, PROBE_MIN_MS), PROBE_MAX_MS)
  return not streak.probe_ms and core.cluster_time_ms() >= streak.last_ms + interval_ms
end

-- Returns the eligible workers of the lowest tier, and a failing worker that may try one run. Sets `streak`
-- in the workers on which the kind keeps failing.
local function find_candidates(self, class, definition, wait)
  local candidates, lowest, probe = {}, math.huge, nil
  -- No run of a class has waited for longer than the class has existed.
  local avoid = class.since_ms
      and core.cluster_time_ms() - class.since_ms < AVOID_MS
      and class.avoid
    or NONE
  for _, worker in ipairs(self.workers) do
    if not wait.passed[worker.id] and Placement.allows(definition, class.placement, worker.id) then
      local streak = class.failing and class.failing[worker.id]
      worker.streak = streak and streak.count >= FAILING_AFTER and streak or nil
      local tier = tier_of(worker, class, definition, avoid)
      if tier < lowest then
        candidates, lowest = {}, tier
      end
      if tier == lowest then
        candidates[#candidates + 1] = worker
      end
      local can_probe = worker.streak and tier < TIER_EXCLUDED and worker.load < worker.slots
      if can_probe and is_probe_due(streak) then
        probe = worker
      end
    end
  end
  if class.is_last and lowest >= TIER_FAILING and core.now_ms() - self.passed_ms < AVOID_MS then
    candidates, self.is_deferring = NONE, true -- The node that was passed over may merely be stalled.
  end
  -- A run that has already failed is not put at risk again, unless it has waited and has a further retry.
  return candidates, not class.is_last and not avoid[1] and probe
end

-- Nodes with equal utilization take turns, so that runs are spread even if they never coincide.
local function is_better(worker, other, definition)
  if (worker.streak == nil) ~= (other.streak == nil) then
    return not worker.streak
  end
  if definition.leader == "overflow" and worker.is_leader ~= other.is_leader then
    return other.is_leader
  end
  local difference = worker.load * other.slots - other.load * worker.slots
  if difference ~= 0 then
    return difference < 0
  end
  return worker.last_claim < other.last_claim
end

local function choose(candidates, definition)
  local best
  for _, worker in ipairs(candidates) do
    if worker.load < worker.slots and (not best or is_better(worker, best, definition)) then
      best = worker
    end
  end
  return best
end

-- Passes over the worker that should take the first run of a class if it has not done so in time.
local function supervise(self, wait, worker)
  local rival = worker and worker.id ~= me and worker.id
  if rival ~= wait.rival then
    wait.rival, wait.rival_ms = rival, core.now_ms()
  end
  if not rival then
    return
  end
  self.is_deferring = true
  if core.now_ms() - wait.rival_ms < PATIENCE_MS then
    return
  end
  wait.passed[rival], self.absent[rival], self.passed_ms = true, worker.version, core.now_ms()
end

--- Distributes the runs of a class, and returns this node's share of at most count_max. Classes must be
--- passed in order.
function Placement:share(class, definition, count_max)
  local wait = self.previous_waits[class.key]
  if not wait or wait.rank ~= class.rank then
    wait = { rank = class.rank, passed = {} }
  end
  self.waits[class.key] = wait
  local candidates, probe = find_candidates(self, class, definition, wait)
  local is_probe_first = probe
    and (class.successes or 0) >= probe.streak.last_successes + PROBE_SUCCESSES
  local share = 0
  for i = 1, class.startable do
    local worker = choose(candidates, definition)
    if probe and (is_probe_first or not worker) then
      worker, probe = probe, nil
    end
    if i == 1 then
      supervise(self, wait, worker)
    end
    if not worker or share == count_max then
      break
    end
    worker.load = worker.load + 1
    if worker.id == me then
      share = share + 1
    end
  end
  return share
end

return Placement
