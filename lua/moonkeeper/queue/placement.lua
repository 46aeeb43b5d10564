-- Decides which of the ready runs this node claims.
--
-- Every node distributes the runs over all *workers*, the nodes that execute the queue, in the same
-- way, and claims its own share. Only efficiency depends on their agreement, because the state
-- machine gives a run to the first node that claims it.
--
-- Runs are placed by class (see README.md). In each *round*, the executor calls begin(), and then
-- share() for each class. share() takes three steps:
--
--   1. It finds the candidates: the workers that suit the class best.
--   2. It gives one run after another to a candidate with a free slot, normally the least busy one.
--   3. If another node has not claimed the first run in time, it *passes over* that node in later
--      rounds.
local core = require "moonkeeper.core"
local nodes = require "moonkeeper.api.cluster.nodes"
local streaks = require "moonkeeper.queue.streaks"

local PATIENCE_MS = 1000 -- time for another node to claim its share
local AVOID_MS = 30000 -- longest wait of a retry for a slot on a node where it has not failed
local NONE = {}

local me = core.info().id

---@class queue.Class
---@field key string
---@field kind string
---@field rank string Position in the queue. It changes when the first run of the class is claimed.
---@field count integer Number of runs.
---@field startable integer Number of runs that the kind's concurrency allows to start.
---@field placement table? The options nodes, labels and exclusive of the submissions.
---@field has_retries boolean? Whether the submissions allow retries; nil if the kind decides.
---@field avoid string[]? Nodes on which the runs have failed, the most recent one last.
---@field since_ms integer? With `avoid`, the cluster time at which the class was created.
---@field is_last boolean? Whether the runs are waiting for their last retry.
---@field failing table<string, queue.Streak>? The kind's consecutive failures, by node.
---@field succeeded_on string? With `failing`, the node of the kind's last success.
---@field successes integer? With `failing`, the number of the kind's successes.

---@class queue.Worker
---@field id string
---@field is_leader boolean
---@field version integer Changes with each command of the node's executor.
---@field slots integer Number of runs that it can execute at a time.
---@field load integer Number of its attempts, including the runs that this round has assigned to it.
---@field last_claim integer Log index of its last claim.

---@class queue.Wait The wait for another node to claim the first run of a class.
---@field rank string Rank of the class when the wait began.
---@field rival string? The node that should claim the run.
---@field rival_ms integer? Time since which it should have done so.
---@field passed table<string, true> Nodes that have been passed over for this run.

---@class queue.Placement
---@field offline table<string, boolean> Unlike in the member list, a node whose state is unknown is online.
---@field passed_versions table<string, integer> By node, its `version` when it was passed over.
---@field passed_ms number Time at which a node was last passed over.
---@field workers queue.Worker[] Workers that participate in this round.
---@field waits table<string, queue.Wait> Waits of this round, by the key of their class.
---@field previous_waits table<string, queue.Wait> Waits of the previous round.
---@field is_deferring boolean Whether this round has left a run to another node.
local Placement = {}
Placement.__index = Placement

--- Returns true if a node satisfies a kind's definition and the overrides of a run.
function Placement.allows(definition, overrides, node)
  overrides = overrides or NONE
  -- A run that was queued under release 0.4 can have a `label`, which applies in addition to
  -- `labels`.
  if overrides.label and not nodes.allows({ labels = { overrides.label } }, node) then
    return false
  end
  return nodes.allows({
    nodes = overrides.nodes or definition.nodes,
    user = definition.user,
    labels = overrides.labels or definition.labels,
  }, node)
end

function Placement.new()
  return setmetatable(
    { offline = {}, passed_versions = {}, passed_ms = -math.huge, waits = {} },
    Placement
  )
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
    -- A node that was passed over is considered again as soon as it sends a command.
    local is_present = worker and is_online and self.passed_versions[id] ~= worker.version
    if is_present and worker.slots > 0 and not nodes.is_draining(id) then
      worker.id = id
      worker.is_leader = member.is_leader
      self.workers[#self.workers + 1] = worker
    end
  end
end

-- ---- finding the candidates ---------------------------------------------------------------------

-- The *tier* of a worker is the sum of the penalties that apply to it. The candidates have the
-- lowest tier. The gaps between the values let each of the last three outweigh the penalties that
-- are listed before it.
-- The kind prefers the leader, and the worker is a follower or keeps failing.
local TIER_NOT_PREFERRED = 1
local TIER_AVOIDED = 2 -- The runs have failed on the worker. Multiplied by its position in `avoid`.
local TIER_FAILING = 50 -- The worker keeps failing, and the runs have no further retry.
local TIER_BROKEN = 100 -- The worker keeps failing while the kind succeeds on another node.
local TIER_EXCLUDED = 200 -- The kind avoids the leader, and the worker leads.

-- A run waits for a slot on a node of the lowest tier, even if nodes of a higher tier are idle.
-- For example, a run that has failed on n1 and then on n2 has the tiers 2 on n1, 4 on n2 and 0 on
-- n3.
local function compute_tier(worker, class, definition, avoid, keeps_failing)
  if definition.leader == "avoid" and worker.is_leader then
    return TIER_EXCLUDED
  end
  local tier = 0
  local is_healthy_leader = worker.is_leader and not keeps_failing
  if definition.leader == "prefer" and not is_healthy_leader then
    tier = TIER_NOT_PREFERRED
  end
  for position, node in ipairs(avoid) do
    if node == worker.id then
      tier = tier + position * TIER_AVOIDED
    end
  end
  if not keeps_failing then
    return tier
  end
  if streaks.is_broken(class, definition.policy, worker.id) then
    return tier + TIER_BROKEN
  end
  if class.is_last then
    return tier + TIER_FAILING
  end
  return tier
end

-- Returns the eligible workers of the lowest tier, and possibly a failing worker that is due for a
-- *probe*: a single run that shows whether it has recovered.
---@param self queue.Placement
---@param failing table<string, queue.Streak> The workers on which the kind keeps failing.
local function find_candidates(self, class, definition, wait, failing)
  local candidates = {}
  local lowest = math.huge
  local probe_worker
  -- A retry avoids the nodes of its failures only for AVOID_MS. The age of the class is used as the
  -- wait of its runs, none of which can have waited for longer.
  local avoid = NONE
  if class.since_ms and core.cluster_time_ms() - class.since_ms < AVOID_MS then
    avoid = class.avoid or NONE
  end
  for _, worker in ipairs(self.workers) do
    if not wait.passed[worker.id] and Placement.allows(definition, class.placement, worker.id) then
      local streak = failing[worker.id]
      local tier = compute_tier(worker, class, definition, avoid, streak ~= nil)
      if tier < lowest then
        candidates = {}
        lowest = tier
      end
      if tier == lowest then
        candidates[#candidates + 1] = worker
      end
      local can_probe = streak and tier < TIER_EXCLUDED and worker.load < worker.slots
      if can_probe and streaks.is_probe_due(streak) then
        probe_worker = worker
      end
    end
  end
  -- If only failing workers are left for a last retry, the run waits for a node that was recently
  -- passed over, because that node may merely be stalled.
  local are_all_failing = lowest >= TIER_FAILING
  if class.is_last and are_all_failing and core.now_ms() - self.passed_ms < AVOID_MS then
    candidates = NONE
    self.is_deferring = true
  end
  -- A probe is likely to fail. A run that has already failed serves as one only if it has a further
  -- retry and no longer avoids any node.
  if class.is_last or avoid[1] then
    probe_worker = nil
  end
  return candidates, probe_worker
end

-- ---- distributing the runs ----------------------------------------------------------------------

-- Returns true if `worker` should get the next run rather than `other`, which has the same tier.
local function is_better(worker, other, definition, failing)
  local is_only_one_failing = (failing[worker.id] == nil) ~= (failing[other.id] == nil)
  if is_only_one_failing then
    return not failing[worker.id]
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
local function choose_worker(candidates, definition, failing)
  local best
  for _, worker in ipairs(candidates) do
    if worker.load < worker.slots then
      if not best or is_better(worker, best, definition, failing) then
        best = worker
      end
    end
  end
  return best
end

-- Passes over the worker that should take the first run of a class if it has not done so in time.
-- It is then left out for this run (wait.passed), and for all others until it sends a command
-- (passed_versions).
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
  self.passed_versions[rival] = worker.version
  self.passed_ms = core.now_ms()
end

--- Distributes the runs of a class, and returns this node's share of at most count_max. Classes
--- must be passed in the order of their ranks.
function Placement:share(class, definition, count_max)
  local wait = self.previous_waits[class.key]
  if not wait or wait.rank ~= class.rank then
    wait = { rank = class.rank, passed = {} }
  end
  self.waits[class.key] = wait
  local failing = NONE
  if class.failing then
    failing = streaks.select_failing(class, self.workers)
  end
  local candidates, probe_worker = find_candidates(self, class, definition, wait, failing)
  -- A probe normally takes a run for which no candidate has a slot. If the candidates are never
  -- that busy, it eventually takes the first run.
  local is_probe_first = probe_worker and streaks.is_probe_overdue(failing[probe_worker.id], class)
  local share = 0
  for i = 1, class.startable do
    local worker = choose_worker(candidates, definition, failing)
    local may_probe = is_probe_first or not worker
    if probe_worker and may_probe then
      worker = probe_worker
      probe_worker = nil
    end
    -- Only the first run is watched, because the rank of the class shows when it has been claimed.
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
