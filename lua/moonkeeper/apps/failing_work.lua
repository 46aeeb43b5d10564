-- Follows the leader-only work that keeps failing, reports it, and decides when another node should try it.
--
-- A streak begins with a failure, and ends when a run has returned or has stayed up. Each further failure
-- moves the work to a node on which it has not failed in this round. When none is left, a pause precedes the
-- next round. Beside healthy work, which each transfer restarts, all rounds count as one. The leader sends
-- its streaks to the other nodes, so that the error and the rounds outlast it.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local names = require "moonkeeper.names"
local stability = require "moonkeeper.job.stability"

local TOPIC, CALL_MS, SHARE_MS = "moonkeeper.failing_work", 1000, 1000
local ERROR_MS = 10000
-- The pause after all candidates have failed, which then doubles.
local PAUSE_MIN_MS, PAUSE_MAX_MS = 30000, 300000
-- Streaks outlast a leadership by this much, and arrive at most this long before the next one.
local HANDOVER_MS = 15000

local failing_work = {}

-- By "APP/NAME":
--   since_ms, error   time of the first failure, and message of the last
--   worked_ms         length of the last failed run
--   was_released      true if that run has released the leadership
--   stable_ms         time after which a run has stayed up
--   is_repeated       true from the second failure on
--   is_relapse        true if the work had stayed up, but has failed on this node shortly before
--   has_failed_here   true if the work has failed since this node received the streak
--   is_down           true once the streak is an error
--   tried             by node, the last round in which the work has failed there
--   version           deployed version of the app to which `tried` applies
local streaks = {}
local counted = {} -- the last failed run of each work that has been counted
local offered_ms = -math.huge -- when this node last offered its streaks to a candidate
local shared_ms -- when the streaks were last sent to all nodes, unless there were none
-- During a pause, `due_ms` is the start of the next round. `last_offered` is the last round with a candidate.
local round = { number = 1, pause_ms = 0 }
local active_ms = 0 -- the last time at which this node was the leader or received streaks
local obstacle -- a healthy work that a transfer would restart, or nil

local function index_work()
  local by_key = {}
  for _, work in ipairs(host.leader_work()) do
    local key = work.app .. "/" .. work.name
    -- The holder of a run that has returned can still be released, so the return proves nothing.
    if work.done_ms and (streaks[key] or {}).was_released then
      work.running_ms, work.done_ms = work.done_ms, nil
    end
    by_key[key] = work
  end
  return by_key
end

local function end_streak(key)
  streaks[key] = nil
  host.set_problem("leader_work_failed", key, nil)
  host.set_problem("leader_work_stopped", key, nil)
  if not next(streaks) then round = { number = 1, pause_ms = 0 } end
end

local function count_failure(key, work)
  local required_ms = stability.required_ms(work, (streaks[key] or counted[key] or {}).worked_ms)
  if not required_ms then end_streak(key) end
  local app = host.app(work.app)
  local streak = streaks[key] or { since_ms = work.failed_ms, tried = {}, version = app.version }
  if streaks[key] then
    streak.is_repeated = true
  elseif required_ms and work.worked_ms >= stability.LONG_MS then
    -- The run was mistaken for a recovery from the failure before it.
    streak.since_ms, streak.is_repeated = work.failed_ms - work.worked_ms, true
  end
  -- Work that keeps relapsing on all nodes must not cause an election each time.
  streak.is_relapse = counted[key] and work.failed_ms - counted[key].failed_ms < stability.RELAPSE_MS
    and work.failed_ms - offered_ms >= stability.RELAPSE_MS
  streaks[key], counted[key] = streak, work
  streak.has_failed_here, streak.worked_ms, streak.was_released = true, work.worked_ms, work.has_released
  streak.stable_ms = math.max(required_ms or 0, stability.LONG_MS)
  streak.error = work.has_released and "it has released the leadership"
    or (app.last_error or "it was killed"):match "^[^\n]*"
end

-- Subscriptions and the other bundled scripts resume on the next leader without an interruption.
local function belongs_to_user(work)
  if work.name:find "^subscription:" then return false end
  return work.path == "bundled:leader" or not work.path:find "^bundled:"
end

local function report(key, streak, has_stopped)
  local cause = ("leader-only work %s keeps failing"):format(key)
  if obstacle then
    cause = ("%s, and stays on this node so as not to restart %s; make it a singleton"):format(cause,
      obstacle)
  end
  host.set_problem("leader_work_failed", key,
    streak.is_down and not has_stopped and cause .. ": " .. streak.error or nil)
  host.set_problem("leader_work_stopped", key, streak.is_down and has_stopped
    and ("leader-only work %s has stopped: %s"):format(key, streak.error) or nil)
end

-- The leader knows whether the work has failed here, and so corrects the assumption of offer().
local function update_tried(streak, version)
  if version > streak.version then
    streak.version, streak.tried, streak.has_failed_here = version, {}, false
  end
  streak.tried[core.info().id] = streak.has_failed_here and round.number or nil
end

local function update_on_leader()
  local all, now_ms = index_work(), core.now_ms()
  active_ms, obstacle = now_ms, nil
  if round.due_ms and now_ms >= round.due_ms then round.number, round.due_ms = round.number + 1, nil end
  for key in pairs(counted) do counted[key] = all[key] and counted[key] end
  for _, key in ipairs(names.sorted_keys(all)) do
    local work = all[key]
    local is_new = work.failed_ms and work.failed_ms ~= (counted[key] or {}).failed_ms
    if is_new or work.has_stopped and not streaks[key] then count_failure(key, work) end
    if work.running_ms and not streaks[key] and belongs_to_user(work) then obstacle = obstacle or key end
  end
  for key, streak in pairs(streaks) do
    local work = all[key]
    if not work or work.done_ms or (work.running_ms or 0) >= streak.stable_ms then
      end_streak(key)
    else
      update_tried(streak, host.app(work.app).version)
      -- A run in progress may well succeed, so only a failure turns the streak into an error.
      local is_waiting = work.has_stopped or streak.has_failed_here and not work.running_ms
      streak.is_down = streak.is_down or is_waiting and now_ms - streak.since_ms >= ERROR_MS
      report(key, streak, work.has_stopped)
    end
  end
end

local function to_message() return { streaks = streaks, round = round, now_ms = core.now_ms() } end

local function share_streaks()
  local is_due = shared_ms ~= nil -- The end of the last streak is sent at once.
  if next(streaks) then is_due = not shared_ms or core.now_ms() - shared_ms >= SHARE_MS end
  if not is_due then return end
  shared_ms = next(streaks) and core.now_ms()
  for _, member in ipairs(core.members()) do
    if member.online and not member.is_self then
      core.spawn(core.cluster_call, member.id, TOPIC, to_message(), CALL_MS)
    end
  end
end

--- Updates the streaks and problems, given core.status(). Returns true while there are any.
function failing_work.update(status)
  if status.leader_ready then
    update_on_leader()
    share_streaks()
    return next(streaks) ~= nil
  end
  for key, streak in pairs(streaks) do
    if (status.leader_id or core.info().id) == core.info().id then report(key, streak) end
    if core.now_ms() - active_ms > HANDOVER_MS then end_streak(key) end
  end
  return next(streaks) ~= nil
end

--- Returns the work that should move, as a list of { reason, steps_down, is_untried(id) }.
function failing_work.list_due()
  local all, due = index_work(), {}
  for _, key in ipairs(names.sorted_keys(streaks)) do
    local streak, work = streaks[key], all[key]
    local is_waiting = work and streak.has_failed_here and not work.running_ms and not work.has_stopped
    if is_waiting and (streak.is_repeated or work.steps_down or streak.is_relapse and not obstacle) then
      local first_round = round.number
      if obstacle and not work.steps_down then first_round = 1 end
      due[#due + 1] = {
        reason = ("leader-only work %s has failed on %s: %s"):format(key, core.info().id, streak.error),
        steps_down = work.steps_down,
        is_untried = function(id) return (streak.tried[id] or 0) < first_round end,
      }
    end
  end
  return due
end

--- Returns the set of the user's leader-only work that runs here and is not failing.
function failing_work.list_healthy()
  local healthy = {}
  for key, work in pairs(index_work()) do
    healthy[key] = work.running_ms and not streaks[key] and belongs_to_user(work) or nil
  end
  return healthy
end

function failing_work.is_failing(key) return streaks[key] ~= nil end

--- Begins the pause, unless it has begun. Work that asks this node to step down does not need a candidate.
function failing_work.end_round(steps_down)
  if round.due_ms then return end
  round.pause_ms = math.min(math.max(2 * round.pause_ms, PAUSE_MIN_MS), PAUSE_MAX_MS)
  round.due_ms = core.now_ms() + round.pause_ms
  if steps_down and round.last_offered ~= round.number then core.request "step_down" end
end

--- Sends the streaks to a candidate. Returns true if it has that work.
function failing_work.offer(id)
  -- The candidate counts as tried until it leads, or one that cannot take over would be chosen forever. This
  -- node counts for all streaks, or two works that need different nodes would take turns without a pause.
  for _, streak in pairs(streaks) do
    streak.tried[id], streak.tried[core.info().id] = round.number, round.number
  end
  round.last_offered, offered_ms = round.number, core.now_ms()
  return core.cluster_call(id, TOPIC, to_message(), CALL_MS) == true
end

-- Replaces this node's streaks with the leader's. Returns true if this node could run all of that work.
local function receive(message)
  if core.is_leader() then return false end
  for key in pairs(streaks) do end_streak(key) end
  local all, offset_ms, can_run = index_work(), core.now_ms() - message.now_ms, true
  active_ms, obstacle, streaks, round = core.now_ms(), nil, message.streaks, message.round
  round.due_ms = round.due_ms and round.due_ms + offset_ms
  for key, streak in pairs(streaks) do
    streak.since_ms, streak.has_failed_here = streak.since_ms + offset_ms, false
    can_run = can_run and all[key] ~= nil
  end
  host.notify()
  return can_run
end

core.handle(TOPIC, receive)

return failing_work
