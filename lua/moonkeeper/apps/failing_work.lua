-- Follows the leader-only work that is failing, and reports it. The work is in one of these states:
--
--   healthy   has no streak; a failure begins one
--   waiting   has failed on this leader and awaits its retry; only then does leadership.lua move it
--   retrying  runs again, here or on the next leader; it is healthy once it has returned or has stayed up
--   stopped   `on_error` has disabled it on this node
--
-- The leader sends its streaks and turns to the other nodes, so that the error and the pace outlast it.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local names = require "moonkeeper.names"
local stability = require "moonkeeper.job.stability"

local TOPIC, CALL_MS, SHARE_MS = "moonkeeper.failing_work", 1000, 1000
local ERROR_MS = 10000
-- Streaks outlast a leadership by this much, and arrive at most this long before the next one.
local HANDOVER_MS = 15000

-- `turns` is nil unless a leader has failed recently. leadership.lua maintains it, in cluster time:
--   tried             by voter, the end of its last turn as a failing leader
--   failed_ms         time of the last failure
--   moved_ms, index   time and commit index of the last transfer for a failure, if there was one
local failing_work = { turns = nil }

-- By "APP/NAME". The fields are part of the peer protocol.
--   since_ms, error   time of the first failure, and message of the last
--   worked_ms         length of the last failed run
--   was_released      true if that run has released the leadership
--   stable_ms         time after which a run has stayed up
--   is_down           true once the streak is an error
--   tried             an empty table, which release 0.6 requires in a message
local streaks = {}
local counted = {} -- the last failed run of each work on this node, with its `streak` and `is_relapse`
local share_due_ms, reported_ms = 0, 0
local active_ms = 0 -- the last time at which this node was the leader or received streaks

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
  streaks[key], share_due_ms = nil, 0 -- A drain may be waiting for this.
  host.set_problem("leader_work_failed", key, nil)
  host.set_problem("leader_work_stopped", key, nil)
end

local function count_failure(key, work)
  local required_ms = stability.required_ms(work, (streaks[key] or counted[key] or {}).worked_ms)
  if not required_ms then
    end_streak(key)
  end
  local app = host.app(work.app)
  local streak = streaks[key] or { since_ms = work.failed_ms }
  if not streaks[key] and required_ms and work.worked_ms >= stability.LONG_MS then
    streak.since_ms = work.failed_ms - work.worked_ms -- The run was mistaken for a recovery.
  end
  work.is_relapse = counted[key] and work.failed_ms - counted[key].failed_ms < stability.RELAPSE_MS
  streaks[key], counted[key], work.streak, share_due_ms = streak, work, streak, 0
  streak.worked_ms, streak.was_released = work.worked_ms, work.has_released
  streak.stable_ms = math.max(required_ms or 0, stability.LONG_MS)
  streak.error = work.has_released and "it has released the leadership"
    or (app.last_error or "it was killed"):match "^[^\n]*"
end

local function has_failed_here(key)
  return counted[key] and counted[key].streak == streaks[key]
end

local function state_of(key, work)
  if work.has_stopped then
    return "stopped"
  end
  if not streaks[key] then
    return "healthy"
  end
  return has_failed_here(key) and not work.running_ms and "waiting" or "retrying"
end

function failing_work.is_failing(key)
  return streaks[key] ~= nil
end

--- Returns the sorted keys of the healthy work that a transfer would restart. Subscriptions and the other
--- bundled scripts do not count, because they resume on the next leader without an interruption.
function failing_work.list_healthy()
  local healthy = {}
  for key, work in pairs(index_work()) do
    local resumes = work.name:find "^subscription:"
      or work.path:find "^bundled:" and work.path ~= "bundled:leader"
    local has_failed = streaks[key] or host.app(work.app).state == "failed"
    if work.running_ms and not has_failed and not resumes then
      healthy[key] = true
    end
  end
  return names.sorted_keys(healthy)
end

--- Returns the work that has failed on this leader and has not recovered. `lasted_ms` is the time between the
--- first and the last failure of its streak, and `is_relapse` is true if it has recently failed here before.
function failing_work.list_failures()
  local all, failures = index_work(), {}
  for _, key in ipairs(names.sorted_keys(streaks)) do
    local streak, work, run = streaks[key], all[key], counted[key]
    if work and has_failed_here(key) then
      failures[#failures + 1] = {
        app = work.app,
        is_waiting = state_of(key, work) == "waiting",
        steps_down = work.steps_down,
        lasted_ms = run.failed_ms - streak.since_ms,
        is_relapse = run.is_relapse,
        reason = ("leader-only work %s has failed on %s: %s"):format(
          key,
          core.info().id,
          streak.error
        ),
      }
    end
  end
  return failures
end

local function report(key, streak, has_stopped)
  if not streak.is_down then
    return
  end
  reported_ms = core.now_ms()
  local cause, neighbor =
    ("leader-only work %s keeps failing"):format(key), failing_work.list_healthy()[1]
  if neighbor then
    cause = ("%s, and moves rarely so as not to restart %s; make it a singleton"):format(
      cause,
      neighbor
    )
  end
  host.set_problem(
    "leader_work_failed",
    key,
    not has_stopped and cause .. ": " .. streak.error or nil
  )
  host.set_problem(
    "leader_work_stopped",
    key,
    has_stopped and ("leader-only work %s has stopped: %s"):format(key, streak.error) or nil
  )
end

local function update_on_leader()
  local all = index_work()
  active_ms = core.now_ms()
  for key in pairs(counted) do
    counted[key] = all[key] and counted[key]
  end
  for key, work in pairs(all) do
    local is_new = work.failed_ms and work.failed_ms ~= (counted[key] or {}).failed_ms
    if is_new or work.has_stopped and not streaks[key] then
      count_failure(key, work)
    end
  end
  for key, streak in pairs(streaks) do
    local work = all[key]
    if not work or work.done_ms or (work.running_ms or 0) >= streak.stable_ms then
      end_streak(key)
    else
      -- A run in progress may well succeed, so only a failure turns the streak into an error.
      local is_overdue = core.now_ms() - streak.since_ms >= ERROR_MS
      if is_overdue and state_of(key, work) ~= "retrying" then
        streak.is_down = true
      end
      report(key, streak, work.has_stopped)
    end
  end
end

--- Updates the streaks and problems, given core.status(). Returns true while there are any.
function failing_work.update(status)
  if status.leader_ready then
    update_on_leader()
  end
  for key, streak in pairs(status.leader_ready and {} or streaks) do
    if (status.leader_id or core.info().id) == core.info().id then
      report(key, streak)
    end
    if core.now_ms() - active_ms > HANDOVER_MS then
      end_streak(key)
    end
  end
  return next(streaks) ~= nil
end

--- Sends the streaks and turns to a node. Returns true if it has all of the failing work.
function failing_work.send(id)
  for _, streak in pairs(streaks) do
    streak.tried = {}
  end
  return core.cluster_call(id, TOPIC, {
    streaks = streaks,
    turns = failing_work.turns,
    now_ms = core.now_ms(),
  }, CALL_MS) == true
end

--- Keeps the followers up to date, including those that restart.
function failing_work.share()
  if not failing_work.turns or core.now_ms() < share_due_ms then
    return
  end
  share_due_ms = core.now_ms() + SHARE_MS
  for _, member in ipairs(core.members()) do
    if member.online and not member.is_self then
      core.spawn(failing_work.send, member.id)
    end
  end
end

core.handle(TOPIC, function(message)
  if core.is_leader() then
    return false
  end
  -- The errors of two leaders overlap, or `status`, which asks one node after another, could miss both.
  for key in pairs(streaks) do
    if not message.streaks[key] or core.now_ms() - reported_ms >= SHARE_MS then
      end_streak(key)
    end
  end
  local all, offset_ms, can_run = index_work(), core.now_ms() - message.now_ms, true
  active_ms, streaks, failing_work.turns = core.now_ms(), message.streaks, message.turns
  for key, streak in pairs(streaks) do
    streak.since_ms = streak.since_ms + offset_ms
    can_run = can_run and all[key] ~= nil
  end
  host.notify()
  return can_run
end)

return failing_work
