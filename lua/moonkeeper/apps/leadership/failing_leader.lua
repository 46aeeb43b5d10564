-- Moves the leadership away from a leader on which work fails or an app is down.
--
-- A review describes the cluster to rule.lua, and carries out its decision. That takes a request
-- to each voter, so the leader reviews every second only while something fails, and otherwise with
-- a backoff.
--
-- Below, `deployed` has the records of the deployed apps, and `running` the apps that run on this
-- node, both by name. A fallback is a voter whose drain is not complete, and which takes the
-- leadership back as a last resort. `awaited` is the set of the work ("APP/NAME") that must keep
-- running for those drains to complete.
local core = require "moonkeeper.core"
local draining_leader = require "moonkeeper.apps.leadership.draining_leader"
local failing_work = require "moonkeeper.apps.leadership.failing_work"
local host = require "moonkeeper.apps.host"
local loop = require "moonkeeper.apps.loop"
local missing_apps = require "moonkeeper.apps.leadership.missing_apps"
local nodes = require "moonkeeper.api.cluster.nodes"
local rotation = require "moonkeeper.apps.leadership.rotation"
local rule = require "moonkeeper.apps.leadership.rule"
local sharing = require "moonkeeper.apps.leadership.sharing"
local transfer = require "moonkeeper.apps.leadership.transfer"

local REVIEW_MS = 1000
local REVIEW_MAX_MS = 30000

local failing_leader = {}

-- True if, at the last review, a voter ran this leader's apps and a missing one.
local lacks_app = false
local review_due_ms = 0 -- The time of the next review while something fails.
local backoff -- The schedule of the other reviews.
local situation -- The result of describe_situation() when that backoff began.

--- Records in the rotation whether anything fails on this leader, and informs the followers.
function failing_leader.update_rotation()
  rotation.update(lacks_app or failing_work.has_any_failed_here())
  sharing.share()
end

-- Sets `lacks_app`, and `ahead_ms` of each voter: by app, how long it has run there while it was
-- down here.
local function compare_apps(running, voters)
  local now_ms = core.now_ms()
  missing_apps.update(running, voters, now_ms)
  lacks_app = false
  for _, voter in ipairs(voters) do
    voter.ahead_ms = missing_apps.measure(voter.id, now_ms)
    if next(voter.ahead_ms) and rule.runs_all(voter, running) then
      lacks_app = true
    end
  end
end

-- Returns the leadership.Failure records of the work and of the missing apps.
local function list_failures(deployed, running, awaited)
  local failures = failing_work.list_failures()
  missing_apps.add_failures(running, failures)
  for _, failure in ipairs(failures) do
    local version = deployed[failure.app] and deployed[failure.app].current
    if version then
      -- `id` is the log index of the deployment. `restored` is the index of a rollback that has
      -- undone the app's removal.
      failure.deployed_index = version.restored or version.id
    end
    failure.delays_drain = awaited[failure.work]
  end
  return failures
end

-- Asks the voters for their state, and updates the missing apps and the rotation from their
-- replies. Returns a leadership.Cluster, or nil if there is nothing to decide at present.
local function survey_cluster()
  local deployed, running = transfer.fetch_apps()
  if not deployed then
    return nil
  end
  -- The rule compares the apps itself. An app that fails everywhere must not disqualify every
  -- voter.
  local voters = transfer.list_voters(deployed, { failed_app = true })
  local fallbacks, awaited = draining_leader.fetch_fallbacks()
  if not core.is_leader() then -- The requests above have yielded.
    return nil
  end
  compare_apps(running, voters)
  failing_leader.update_rotation()
  if not rotation.get() then -- Nothing has failed recently.
    return nil
  end
  -- The work is examined last, because a retry may have begun while the voters were asked.
  return {
    now_ms = core.cluster_time_ms(),
    apps = running,
    has_healthy_work = failing_work.find_healthy() ~= nil,
    failures = list_failures(deployed, running, awaited),
    voters = voters,
    fallbacks = fallbacks,
    rotation = rotation.get(),
  }
end

-- Tells the successor of the failures and the rotation. Returns true if it agrees to take over.
local function prepare_successor(id, reason)
  if not sharing.send(id) then
    return false
  end
  if nodes.is_draining(id) then
    -- The successor is a fallback, and must agree to let its drain fail.
    return nodes.fail_drain(id, reason)
  end
  return true
end

-- Returns true if the transfer may cut the grace periods of other work short, which it does for an
-- app that is down. A local app that is merely absent does not count, because it is probably being
-- added host by host.
local function is_urgent(failure)
  if failure.work then
    return false
  end
  return failure.deployed_index ~= nil or host.app(failure.app) ~= nil
end

-- Performs a leadership.Move. Returns false if this node has kept the leadership. The move is
-- recorded first, so that the rotation that the other nodes receive includes it.
local function carry_out(move, now_ms)
  local failure = move.failure
  local cancel_move = rotation.record_move(move, now_ms)
  if not move.successor then
    sharing.share() -- Any node may win the election.
  elseif not prepare_successor(move.successor, failure.reason) then
    cancel_move()
    return false
  end
  return transfer.hand_over {
    successor = move.successor,
    reason = failure.reason,
    log_level = "warn",
    is_urgent = is_urgent(failure),
    work = failure.work or failure.app,
  }
end

local function review()
  local cluster = survey_cluster()
  local move = cluster and rule.decide(cluster)
  if not move then
    return
  end
  local has_moved = carry_out(move, cluster.now_ms)
  -- Work that steps down moves at once to a voter that has not asked to leave. Without this record,
  -- a voter that does not take over would be chosen again in every review.
  if not has_moved and move.successor and move.failure.steps_down then
    rotation.record_unwilling(move.successor)
  end
end

local function needs_prompt_review()
  for _, failure in ipairs(failing_work.list_failures()) do
    if failure.was_retried or failure.steps_down then
      return true
    end
  end
  return lacks_app
end

-- Returns a summary of the term, the app state and the online voters. A leadership transfer is most
-- likely to be needed after this summary changes.
local function describe_situation(term)
  local state = host.state()
  local parts = { term, state.reloads, state.deployments, state.failed_apps }
  for _, member in ipairs(core.members()) do
    if member.online and member.voter and not nodes.is_draining(member.id) then
      table.insert(parts, member.id)
    end
  end
  return table.concat(parts, " ")
end

--- Reviews the leadership if that is due. Returns the maximum delay in ms until the next call.
function failing_leader.step(term)
  local current = describe_situation(term)
  if current ~= situation then
    situation = current
    backoff = loop.backoff(REVIEW_MAX_MS)
    backoff:postpone() -- The first review follows after the shortest delay.
  end
  if needs_prompt_review() and core.now_ms() >= review_due_ms then
    review_due_ms = core.now_ms() + REVIEW_MS
    review()
  elseif backoff:remaining_ms() == 0 then
    review()
    backoff:postpone()
  end
  if rotation.get() then
    return REVIEW_MS
  end
  return backoff:remaining_ms()
end

--- Discards what this node has observed as the leader.
function failing_leader.reset()
  missing_apps.forget()
  lacks_app = false
  review_due_ms = 0
end

return failing_leader
