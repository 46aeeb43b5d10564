-- Describes the cluster to leadership_rule.lua, and carries out its decision. The description takes a request
-- to each voter, so the leader reviews it every second only while something fails.
local core = require "moonkeeper.core"
local draining_leader = require "moonkeeper.apps.draining_leader"
local failing_work = require "moonkeeper.apps.failing_work"
local host = require "moonkeeper.apps.host"
local loop = require "moonkeeper.apps.loop"
local missing_apps = require "moonkeeper.apps.missing_apps"
local nodes = require "moonkeeper.job.nodes"
local rule = require "moonkeeper.apps.leadership_rule"
local transfer = require "moonkeeper.apps.transfer"

local REVIEW_MS = 1000
local REVIEW_MAX_MS = 30000
local FORGET_MS = 600000 -- time without a failure after which the turns are forgotten

local failing_leader = {}

local lacks_app = false -- true if, at the last review, a voter ran this leader's apps and a missing one
local review_due_ms = 0 -- for the reviews while something fails
local situation, backoff -- for the other reviews

--- Records whether this leader is having its turn, which is the case only while something fails on it.
function failing_leader.update_turns()
  local now_ms = core.cluster_time_ms()
  local turns = failing_work.turns
  if turns and now_ms - turns.failed_ms >= FORGET_MS then
    turns = nil
  end
  if lacks_app or failing_work.has_failed_here() then
    turns = turns or { tried = {} }
    turns.failed_ms = now_ms
    turns.tried[core.info().id] = now_ms
  elseif turns then
    turns.tried[core.info().id] = nil
  end
  failing_work.turns = turns
  failing_work.share()
end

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

local function list_failures(deployed, running, awaited)
  local failures = failing_work.list_failures()
  missing_apps.add_failures(running, failures)
  for _, failure in ipairs(failures) do
    local version = deployed[failure.app] and deployed[failure.app].current
    if version then
      failure.deployed_index = version.restored or version.id
    end
    failure.delays_drain = awaited[failure.work]
  end
  return failures
end

-- Returns a leadership.Cluster, or nil if there is nothing to decide at present.
local function describe_cluster()
  local deployed, running = transfer.fetch_apps()
  if not deployed then
    return nil
  end
  -- The rule compares the apps itself. An app that fails everywhere must not disqualify every voter.
  local voters = transfer.list_voters(deployed, { failed_app = true })
  local fallbacks, awaited = draining_leader.fetch_fallbacks()
  if not core.is_leader() then
    return nil
  end
  compare_apps(running, voters)
  failing_leader.update_turns()
  if not failing_work.turns then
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
    turns = failing_work.turns,
  }
end

-- Passes the streaks and turns to the successor. Returns true if it agrees to take over.
local function prepare_successor(id, reason)
  if not failing_work.send(id) then
    return false
  end
  return not nodes.is_draining(id) or nodes.fail_drain(id, reason)
end

-- A local app that is merely absent is probably being added host by host, which is no reason to cut the grace
-- periods of other work short.
local function is_urgent(failure)
  if failure.work then
    return false
  end
  return failure.deployed_index ~= nil or host.app(failure.app) ~= nil
end

local function carry_out(move, turns, now_ms)
  local failure = move.failure
  local previous_move_ms = turns.moved_ms
  if move.resets_turns then
    turns.tried = {}
  end
  turns.tried[core.info().id] = now_ms
  turns.moved_ms = now_ms
  turns.index = core.status().commit_index
  if move.successor then
    -- The attempt counts as a turn, or a voter that cannot take over would be chosen forever.
    turns.tried[move.successor] = now_ms
    if not prepare_successor(move.successor, failure.reason) then
      turns.moved_ms = previous_move_ms
      return
    end
  end
  transfer.hand_over {
    successor = move.successor,
    reason = failure.reason,
    log_level = "warn",
    is_urgent = is_urgent(failure),
    work = failure.work or failure.app,
  }
end

local function review()
  local cluster = describe_cluster()
  local move = cluster and rule.decide(cluster)
  if move then
    carry_out(move, cluster.turns, cluster.now_ms)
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

-- Returns a summary of the term, the app state and the online voters. A leadership transfer is most likely to
-- be needed after this summary changes.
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
    backoff:postpone()
  end
  if needs_prompt_review() and core.now_ms() >= review_due_ms then
    review_due_ms = core.now_ms() + REVIEW_MS
    review()
  elseif backoff:remaining_ms() == 0 then
    review()
    backoff:postpone()
  end
  if failing_work.turns then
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
