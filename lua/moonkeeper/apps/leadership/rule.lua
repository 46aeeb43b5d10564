-- Decides whether a failure moves the leadership, and to which voter. The functions have no side
-- effects.
--
-- Normally, a failure moves the leadership only if that interrupts no healthy leader-only work.
-- After one retry in place, the leadership goes to the eligible voter that was tried longest ago.
-- Three exceptions move it regardless of other work:
--
--   * work that asks for it, with on_error = "step_down" or by releasing the leadership;
--   * an app that has been down on the leader for a minute while it kept running on an eligible
--     voter;
--   * work that was healthy until a drain moved it, for as long as that drain is not complete.
--
-- The time of the move depends on its cause:
--
--   failing work                  after it has failed for 10 s, and then with the backoff of
--                                 waits.lua
--   a script's request            at once if a voter has not asked to leave, and otherwise with
--                                 that backoff
--   a drain, an app that is down  at once if a voter has not been tried, and otherwise every 30 s
local waits = require "moonkeeper.apps.leadership.waits"

local TRANSFER_INTERVAL_MS = 30000
local APP_DOWN_MIN_MS = 2000 -- Nodes do not start or reload their apps simultaneously.
local APP_DOWN_MAX_MS = 60000
local NEVER = -math.huge

---@class leadership.Failure Leader-only work that awaits its retry, or an app that is down on the leader.
---@field app string
---@field work string? "APP/NAME". Nil if the whole app is down.
---@field reason string
---@field was_retried boolean? True if a retry of the work has failed as well.
---@field is_lasting boolean? True if the work has been failing for 10 s.
---@field steps_down boolean?
---@field delays_drain boolean? True if a draining node waits for this work to keep running.
---@field deployed_index integer? Log index of the latest deployment or rollback of the app.

---@class leadership.Voter A healthy follower that is neither draining nor a witness.
---@field id string
---@field apps table<string, any> Set of the apps that it runs.
---@field ahead_ms table<string, integer> By app, how long it has kept running there while down on the leader.

---@class leadership.Rotation The voters that have been tried. Part of the peer protocol, in cluster time.
---@field tried table<string, integer> By voter, when it last failed as the leader or was asked to take over.
---@field failed_ms integer Time of the last failure, or of the last request for a transfer.
---@field moved_ms integer? Time of the last transfer for a failure.
---@field index integer? Commit index at that transfer.
---@field waits table<string, leadership.Wait>
---@field left table<string, integer> By voter, when it last asked to leave, or was unable to lead.
---@field displaced table<string, integer> By voter, when a script on another node last ended its leadership.
---@field movers table<string, integer> By app, when it last moved the leadership.

---@class leadership.Cluster
---@field now_ms integer Cluster time.
---@field apps table<string, any> Set of the apps that the leader runs.
---@field has_healthy_work boolean True if a transfer would interrupt healthy leader-only work.
---@field failures leadership.Failure[]
---@field voters leadership.Voter[] In order of preference.
---@field fallbacks string[] Voters whose drain is not complete.
---@field rotation leadership.Rotation

---@class leadership.Move
---@field failure leadership.Failure
---@field successor string? Nil if the leader steps down and leaves the choice to an election.
---@field resets_rotation boolean True if all voters count as untried again.
---@field backs_off boolean True if the move lengthens the next wait.

local rule = {}

--- Returns true if the voter runs every app of a set.
function rule.runs_all(voter, apps)
  for app in pairs(apps) do
    if not voter.apps[app] then
      return false
    end
  end
  return true
end

local function may_move_work(cluster, failure)
  if failure.steps_down then
    return true
  end
  if not failure.was_retried then
    return false
  end
  return failure.delays_drain or not cluster.has_healthy_work
end

local function is_eligible(cluster, failure, voter)
  if not voter.apps[failure.app] or not rule.runs_all(voter, cluster.apps) then
    return false
  end
  if failure.work then
    return true
  end
  -- The whole app is down. If a transfer would interrupt healthy work, the app gets longer to
  -- recover here.
  local required_ms = cluster.has_healthy_work and APP_DOWN_MAX_MS or APP_DOWN_MIN_MS
  return (voter.ahead_ms[failure.app] or 0) >= required_ms
end

-- Returns the possible successors in order of preference. A node whose drain is not complete can
-- take back failing work. Such nodes come last, because a drain fails if the leadership returns to
-- the node.
local function list_candidates(cluster, failure)
  local candidates = {}
  for _, voter in ipairs(cluster.voters) do
    if is_eligible(cluster, failure, voter) then
      table.insert(candidates, voter.id)
    end
  end
  if failure.work then
    table.move(cluster.fallbacks, 1, #cluster.fallbacks, #candidates + 1, candidates)
  end
  return candidates
end

local function find_least_recent(candidates, times)
  local oldest = candidates[1]
  for _, id in ipairs(candidates) do
    if (times[id] or NEVER) < (times[oldest] or NEVER) then
      oldest = id
    end
  end
  return oldest
end

-- A new version may work on the voters on which the previous one has failed.
local function is_new_version(failure, rotation)
  if not failure.deployed_index or not rotation.index then
    return false
  end
  return failure.deployed_index > rotation.index
end

-- A voter that has not been tried may be healthy, so it gets the leadership at once. After all
-- voters have failed, the cause is probably elsewhere, and frequent elections would not help.
local function is_due(cluster, successor, tried)
  if successor and not tried[successor] then
    return true
  end
  return cluster.now_ms - (cluster.rotation.moved_ms or NEVER) >= TRANSFER_INTERVAL_MS
end

-- A node whose drain is not complete takes failing work back promptly, even if it no longer awaits
-- that work.
local function concerns_drain(cluster, failure, tried)
  local fallback = find_least_recent(cluster.fallbacks, tried)
  return failure.delays_drain or (fallback ~= nil and not tried[fallback])
end

--- Chooses the successor for a move that an app asks for. The result is nil if there is no
--- candidate.
---@return string? successor
---@return integer? wait_ms The time until the move is due, or nil if the backoff does not apply.
function rule.choose_for_request(rotation, app, candidates, now_ms)
  local successor = find_least_recent(candidates, rotation.left)
  local left_ms = successor and rotation.left[successor]
  if successor and not left_ms then
    return successor, nil
  end
  return successor, waits.remaining_ms(rotation, app, now_ms, left_ms)
end

local function find_move(cluster, failure)
  if failure.work and not may_move_work(cluster, failure) then
    return nil
  end
  local rotation = cluster.rotation
  local resets_rotation = is_new_version(failure, rotation)
  local tried = resets_rotation and {} or rotation.tried
  local candidates = list_candidates(cluster, failure)
  local successor = find_least_recent(candidates, tried)
  if not successor and not failure.steps_down then
    return nil
  end
  local wait_ms
  if concerns_drain(cluster, failure, tried) or not failure.work then
    if not is_due(cluster, successor, tried) then
      return nil
    end
  elseif failure.steps_down then
    successor, wait_ms = rule.choose_for_request(rotation, failure.app, candidates, cluster.now_ms)
  elseif failure.is_lasting then
    wait_ms = waits.remaining_ms(rotation, failure.work, cluster.now_ms)
  else
    return nil
  end
  if wait_ms and wait_ms > 0 then
    return nil
  end
  return {
    failure = failure,
    successor = successor,
    resets_rotation = resets_rotation,
    backs_off = wait_ms ~= nil,
  }
end

--- Returns the move for the first failure that calls for one, or nil if the leadership stays.
---@param cluster leadership.Cluster
---@return leadership.Move?
function rule.decide(cluster)
  for _, failure in ipairs(cluster.failures) do
    local move = find_move(cluster, failure)
    if move then
      return move
    end
  end
  return nil
end

return rule
