-- Decides which of the ready runs this node claims.
--
-- Every node distributes the runs over all nodes in the same way, and claims its own share. Only efficiency
-- depends on their agreement: the state machine gives a run to the first node that claims it, and a node that
-- leaves its share unclaimed, for whatever reason, is passed over.
--
--   class    the ready runs that have the same kind and need the same nodes
--   worker   a node that executes the queue
--   streak   the consecutive failed attempts of a kind on one node
--   broken   describes a node whose streak is evidently its own fault; see Placement.is_broken
--   tier     how unsuitable a worker is for a class; the runs go to the workers of the lowest tier
--   probe    a single run that a failing worker gets in order to show whether it has recovered
--
-- A kind is a named type of run, such as one cron job, and an attempt is one execution of a run. A slot
-- is a node's capacity for one attempt. A round is one pass over the ready runs: the executor calls
-- begin(), and then share() for each class. share() finds the workers of the lowest tier, and gives one
-- run after another to the best of them that has a free slot. A node that is passed over is left out of
-- later rounds until it sends a command.
local core = require "moonkeeper.core"
local nodes = require "moonkeeper.api.cluster.nodes"

local PATIENCE_MS = 1000 -- time for another node to claim its share
local AVOID_MS = 30000 -- longest wait of a retry for a slot on a node where it has not failed
local FAILING_AFTER = 2 -- failed attempts in a row from which a node keeps failing
local PROBE_MIN_MS = 1000 -- shortest interval between two probes
local PROBE_MAX_MS = 60000
local PROBE_SUCCESSES = 10 -- runs that succeed elsewhere between two probes, unless runs are waiting
local NONE = {}

-- The tier of a worker is the sum of the penalties that apply to it.
local TIER_NOT_PREFERRED = 1 -- The kind prefers the leader, and the worker is a follower or keeps failing.
local TIER_AVOIDED = 2 -- The runs have failed on the worker. Multiplied by its position in `avoid`.
local TIER_FAILING = 50 -- The worker keeps failing, and the runs have no further retry.
local TIER_BROKEN = 100
local TIER_EXCLUDED = 200 -- The kind avoids the leader, and the worker leads.

local me = core.info().id

---@class queue.Streak Its times are in cluster time.
---@field count integer Number of failed attempts.
---@field runs integer? Number of those that were the first failure of their run.
---@field first_successes integer? Number of the kind's successes, on all nodes, at the first of these `runs`.
---@field last_successes integer The same number at the last of them.
---@field first_ms integer Time of the first failure.
---@field last_ms integer Time of the last failure.
---@field longest_ms integer Duration of the longest failed attempt.
---@field probe_ms integer? Start of an attempt that is now running on the node.

---@class queue.Class
---@field key string
---@field kind string
---@field rank string Position in the queue. It changes when the first run of the class is claimed.
---@field count integer Number of runs.
---@field startable integer Number of runs that the kind's concurrency allows to start.
---@field placement table? The options nodes, labels and exclusive of the submissions.
---@field avoid string[]? Nodes on which the runs have failed, the most recent one last.
---@field since_ms integer? With `avoid`, the cluster time at which the class was created.
---@field is_last boolean? Whether the runs are waiting for their last retry.
---@field failing table<string, queue.Streak>? Streaks of the kind, by node.
---@field succeeded_on string? With `failing`, the node of the kind's last success.
---@field successes integer? With `failing`, the number of the kind's successes.

---@class queue.Worker
---@field id string
---@field is_leader boolean
---@field version integer Changes with each command of the node's executor.
---@field slots integer
---@field load integer Number of its attempts, including the runs that this round has assigned to it.
---@field last_claim integer Log index of its last claim.
---@field streak queue.Streak? Set if the kind of the current class keeps failing on it.

---@class queue.Wait The wait for another node to claim the first run of a class.
---@field rank string Rank of the class when the wait began.
---@field rival string? The node that should claim the run.
---@field rival_ms integer? Time since which it should have done so.
---@field passed table<string, true> Nodes that have been passed over for this run.

---@class queue.Placement
---@field offline table<string, boolean> Unlike in the member list, a node whose state is unknown is online.
---@field absent table<string, integer> By node, its `version` when it was passed over.
---@field passed_ms number Time at which a node was last passed over.
---@field workers queue.Worker[] Workers that take part in this round.
---@field waits table<string, queue.Wait> Waits of this round, by the key of their class.
---@field previous_waits table<string, queue.Wait> Waits of the previous round.
---@field is_deferring boolean Whether this round has left a run to another node.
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

--- Returns true if different runs have failed on a node while others succeeded on a node that still works.
--- `kind` is the record of a kind, or a class.
function Placement.is_broken(kind, policy, node)
  local streak = kind.failing[node] or NONE
  local failed_here = streak.runs or 0
  -- If the node of the last success now keeps failing too, the fault probably lies with the kind.
  local other_streak = kind.failing[kind.succeeded_on] or NONE
  local failed_elsewhere = other_streak.runs or 0
  if failed_here < policy.failing_after or failed_elsewhere >= FAILING_AFTER then
    return false
  end
  local running_ms = 0
  if streak.probe_ms then
    running_ms = core.cluster_time_ms() - streak.probe_ms
  end
  local has_succeeded_elsewhere = streak.last_successes > streak.first_successes
  if not has_succeeded_elsewhere then
    return false
  end
  -- If an attempt has been running for much longer than any of the failures, the node has probably recovered.
  return running_ms < 2 * streak.longest_ms + PROBE_MIN_MS
end

function Placement.new()
  return setmetatable({ offline = {}, absent = {}, passed_ms = -math.huge, waits = {} }, Placement)
end

function Placement:set_offline(node, is_offline)
  self.offline[node] = is_offline
end

--- Starts a round of decisions from the `workers` of a poll, which it modifies.
function Placement:begin(workers)
  self.workers = {}
  self.previous_waits = self.waits
  self.waits = {}
  self.is_deferring = false
  for _, member in ipairs(core.members()) do
    local id = member.id
    local worker = workers[id]
    local is_online = id == me or not self.offline[id]
    -- A node that was passed over takes part again as soon as it sends a command.
    local is_present = worker and is_online and self.absent[id] ~= worker.version
    if is_present and worker.slots > 0 and not nodes.is_draining(id) then
      worker.id = id
      worker.is_leader = member.is_leader
      self.workers[#self.workers + 1] = worker
    end
  end
end

-- A run waits for a slot on a node of the lowest tier, even if nodes of a higher tier are idle.
-- For example, a run that has failed on n1 and then on n2 has the tiers 2 on n1, 4 on n2 and 0 on n3.
local function compute_tier(worker, class, definition, avoid)
  if definition.leader == "avoid" and worker.is_leader then
    return TIER_EXCLUDED
  end
  local tier = 0
  local is_healthy_leader = worker.is_leader and not worker.streak
  if definition.leader == "prefer" and not is_healthy_leader then
    tier = TIER_NOT_PREFERRED
  end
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
  if class.is_last then
    return tier + TIER_FAILING
  end
  return tier
end

-- The interval between probes equals the time for which the node has been failing, so each failed probe
-- doubles it.
-- After failures at 0 s and 4 s, probes that fail at once are due at 8 s, 16 s, 32 s and so on.
local function is_probe_due(streak)
  local interval_ms =
    math.min(math.max(streak.last_ms - streak.first_ms, PROBE_MIN_MS), PROBE_MAX_MS)
  return not streak.probe_ms and core.cluster_time_ms() >= streak.last_ms + interval_ms
end

-- Returns the eligible workers of the lowest tier, and a failing worker that may try one run. Sets `streak`
-- in the workers on which the kind keeps failing.
---@param self queue.Placement
local function find_candidates(self, class, definition, wait)
  local candidates = {}
  local lowest = math.huge
  local probe
  -- A retry avoids the nodes of its failures only for AVOID_MS. The age of the class stands in for the wait
  -- of its runs, none of which can have waited for longer.
  local avoid = NONE
  if class.since_ms and core.cluster_time_ms() - class.since_ms < AVOID_MS then
    avoid = class.avoid or NONE
  end
  for _, worker in ipairs(self.workers) do
    if not wait.passed[worker.id] and Placement.allows(definition, class.placement, worker.id) then
      local streak = class.failing and class.failing[worker.id]
      if streak and streak.count >= FAILING_AFTER then
        worker.streak = streak
      else
        worker.streak = nil
      end
      local tier = compute_tier(worker, class, definition, avoid)
      if tier < lowest then
        candidates = {}
        lowest = tier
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
  -- If only failing workers are left for a last retry, the run waits for a node that was recently passed
  -- over, because that node may merely be stalled.
  if class.is_last and lowest >= TIER_FAILING and core.now_ms() - self.passed_ms < AVOID_MS then
    candidates = NONE
    self.is_deferring = true
  end
  -- A probe is likely to fail. A run that has already failed serves as one only if it has a further retry and
  -- no longer avoids any node.
  if class.is_last or avoid[1] then
    probe = nil
  end
  return candidates, probe
end

-- Returns true if `worker` should get the next run rather than `other`, which has the same tier.
local function is_better(worker, other, definition)
  local is_only_one_failing = (worker.streak == nil) ~= (other.streak == nil)
  if is_only_one_failing then
    return not worker.streak
  end
  -- With "overflow", the leader gets only the runs for which no follower has a slot.
  if definition.leader == "overflow" and worker.is_leader ~= other.is_leader then
    return other.is_leader
  end
  -- This compares the utilizations, load / slots, without a division.
  local difference = worker.load * other.slots - other.load * worker.slots
  if difference ~= 0 then
    return difference < 0
  end
  -- Nodes with equal utilization alternate, so that runs are spread even if they never coincide.
  return worker.last_claim < other.last_claim
end

-- Returns the best candidate that has a free slot, or nil.
local function choose_worker(candidates, definition)
  local best
  for _, worker in ipairs(candidates) do
    if worker.load < worker.slots then
      if not best or is_better(worker, best, definition) then
        best = worker
      end
    end
  end
  return best
end

-- Passes over the worker that should take the first run of a class if it has not done so in time.
---@param self queue.Placement
local function update_wait(self, wait, worker)
  if not worker or worker.id == me then
    wait.rival = nil
    return
  end
  local rival = worker.id
  if rival ~= wait.rival then
    wait.rival = rival
    wait.rival_ms = core.now_ms()
  end
  self.is_deferring = true
  if core.now_ms() - wait.rival_ms < PATIENCE_MS then
    return
  end
  wait.passed[rival] = true
  self.absent[rival] = worker.version
  self.passed_ms = core.now_ms()
end

--- Distributes the runs of a class, and returns this node's share of at most count_max. Classes must be
--- passed in the order of their ranks.
function Placement:share(class, definition, count_max)
  local wait = self.previous_waits[class.key]
  if not wait or wait.rank ~= class.rank then
    wait = { rank = class.rank, passed = {} }
  end
  self.waits[class.key] = wait
  local candidates, probe = find_candidates(self, class, definition, wait)
  -- A probe normally takes a run for which no candidate has a slot. If the candidates are never that busy, it
  -- takes the first run after PROBE_SUCCESSES successes.
  local is_probe_first = false
  if probe then
    local successes = class.successes or 0
    is_probe_first = successes >= probe.streak.last_successes + PROBE_SUCCESSES
  end
  local share = 0
  for i = 1, class.startable do
    local worker = choose_worker(candidates, definition)
    local may_probe = is_probe_first or not worker
    if probe and may_probe then
      worker = probe
      probe = nil
    end
    if i == 1 then
      update_wait(self, wait, worker)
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
