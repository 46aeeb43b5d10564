-- Follows the leader-only work that is failing, and reports it.
--
-- A tenure is one execution of such work. A failure begins a streak, which ends when a tenure has returned or
-- has stayed up. A streak that has lasted for 10 s is an error. Work counts as healthy until a retry of it
-- has failed on this leader, so that the failures of other work cannot interrupt its recovery.
--
-- The rotation records which voters have been tried as the leader, and when a failure last moved the
-- leadership. The leader sends its streaks and the rotation to the other nodes, so that the next leader keeps
-- reporting the errors, and does not move the leadership again too soon.
--
-- A `work` is an element of host.leader_work(). These of its fields give its state on this node:
--
--   running_ms     the age of a tenure that is in progress
--   done_ms        the age of a tenure whose function has returned
--   failed_ms      when a tenure last failed; `worked_ms` is the length of that tenure
--   has_released   the work has given up the leadership itself, which counts as a failure
--   has_stopped    the work is not retried on this node
--   steps_down     the work asks that its failure move the leadership
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local names = require "moonkeeper.util.names"
local restart_loops = require "moonkeeper.apps.leadership.restart_loops"
local stability = require "moonkeeper.work.stability"
local waits = require "moonkeeper.apps.leadership.waits"

local TOPIC = "moonkeeper.failing_work"
local CALL_MS = 1000
local SHARE_MS = 1000
local ERROR_MS = 10000
-- Streaks outlast a leadership by this much, and arrive at most this long before the next one.
local HANDOVER_MS = 15000
local IN_PLACE_REMEDY = "See moonkeeper apps logs %s, and fix the cause. To try another node, run "
  .. "moonkeeper transfer, which also restarts all other leader-only work. To let this work move "
  .. 'automatically, make it a singleton or set on_error = "step_down"'

---@class failing_work.Streak Part of the peer protocol.
---@field since_ms integer Time of the first failure.
---@field error string Message of the last failure.
---@field worked_ms integer Length of the last failed tenure.
---@field was_released boolean True if that tenure has released the leadership.
---@field stable_ms integer Time after which a tenure has stayed up.
---@field is_down boolean? True once the streak is an error.
---@field tried table An empty table, which release 0.6 requires.

---@class failing_work.Tenure A tenure that has failed on this node.
---@field failed_ms integer
---@field worked_ms integer
---@field streak failing_work.Streak

local failing_work = {}

local rotation ---@type leadership.Rotation? Nil unless a leader has recently failed or asked to leave.

-- The key of work is "APP/NAME".
local streaks = {} ---@type table<string, failing_work.Streak>
local last_tenures = {} ---@type table<string, failing_work.Tenure>
local share_due_ms = 0
local reported_ms = 0 -- the last time at which this node reported an error
local active_ms = 0 -- the last time at which this node was the leader or received streaks

-- ---- the state of work ---------------------------------------------------------------------------

-- Returns the elements of host.leader_work() by key.
local function index_work()
  local by_key = {}
  for _, work in ipairs(host.leader_work()) do
    local key = work.app .. "/" .. work.name
    -- Work that has released the leadership before can do so again after its function has returned. The
    -- return is then no proof of a recovery, so the work counts as still running.
    if work.done_ms and streaks[key] and streaks[key].was_released then
      work.running_ms = work.done_ms
      work.done_ms = nil
    end
    by_key[key] = work
  end
  return by_key
end

-- Returns false if the work has no streak, or has only inherited one from the previous leader.
local function has_failed_here(key)
  return last_tenures[key] ~= nil and last_tenures[key].streak == streaks[key]
end

local function has_retry_failed_here(key)
  return has_failed_here(key) and last_tenures[key].failed_ms > streaks[key].since_ms
end

local function awaits_retry(key, work)
  return has_failed_here(key) and not work.running_ms and not work.has_stopped
end

-- Work that has yet to start also loses by moving, because each transfer would delay it again.
local function loses_by_moving(work)
  if work.is_interruptible or work.done_ms or work.has_stopped then
    return false
  end
  return host.app(work.app).state ~= "failed"
end

function failing_work.has_streak(key)
  return streaks[key] ~= nil
end

--- Returns true if any work has failed on this leader and has not recovered.
function failing_work.has_failed_here()
  for key in pairs(streaks) do
    if has_failed_here(key) then
      return true
    end
  end
  return false
end

--- Returns the key of healthy work that a transfer would interrupt, or nil.
---@param ignored_key string?
function failing_work.find_healthy(ignored_key)
  local all = index_work()
  for _, key in ipairs(names.sorted_keys(all)) do
    if key ~= ignored_key and loses_by_moving(all[key]) and not has_retry_failed_here(key) then
      return key
    end
  end
  return nil
end

--- Returns the sorted keys of the work that a transfer would interrupt, and that runs without a streak.
function failing_work.list_proven()
  local proven = {}
  for key, work in pairs(index_work()) do
    if work.running_ms and loses_by_moving(work) and not streaks[key] then
      proven[key] = true
    end
  end
  return names.sorted_keys(proven)
end

--- Returns the work that awaits a retry on this leader. A tenure in progress may well succeed.
---@return leadership.Failure[]
function failing_work.list_failures()
  local all = index_work()
  local failures = {}
  for _, key in ipairs(names.sorted_keys(streaks)) do
    local work = all[key]
    if work and awaits_retry(key, work) then
      table.insert(failures, {
        app = work.app,
        work = key,
        reason = ("leader-only work %s has failed on %s: %s"):format(
          key,
          core.info().id,
          streaks[key].error
        ),
        was_retried = has_retry_failed_here(key),
        is_lasting = streaks[key].is_down,
        steps_down = work.steps_down,
      })
    end
  end
  return failures
end

-- ---- problems ------------------------------------------------------------------------------------

local function report_stopped(key, streak)
  reported_ms = core.now_ms()
  local cause = ("leader-only work %s has stopped: %s"):format(key, streak.error)
  host.set_problem("leader_work_failed", key, nil)
  host.set_problem("leader_work_stopped", key, cause)
end

---@param neighbor string? The healthy work that keeps the leadership on this node.
local function report_failing(key, streak, neighbor)
  reported_ms = core.now_ms()
  local summary = ("leader-only work %s keeps failing"):format(key)
  local remedy
  if neighbor then
    summary = ("%s, and is retried in place so as not to restart %s"):format(summary, neighbor)
    remedy = IN_PLACE_REMEDY:format(key:match "^[^/]*")
  end
  host.set_problem("leader_work_failed", key, summary .. ": " .. streak.error, remedy)
  host.set_problem("leader_work_stopped", key, nil)
end

local function report_on_leader(key, streak, work)
  if work.has_stopped then
    report_stopped(key, streak)
  elseif work.steps_down or streak.was_released then
    report_failing(key, streak)
  else
    report_failing(key, streak, failing_work.find_healthy(key))
  end
end

-- ---- streaks -------------------------------------------------------------------------------------

local function end_streak(key)
  streaks[key] = nil
  share_due_ms = 0 -- A drain may be waiting for this.
  host.set_problem("leader_work_failed", key, nil)
  host.set_problem("leader_work_stopped", key, nil)
end

local function begin_streak(key, work, was_futile)
  local since_ms = work.failed_ms
  if was_futile and work.worked_ms >= stability.LONG_MS then
    since_ms = since_ms - work.worked_ms -- The tenure was mistaken for a recovery.
  end
  streaks[key] = { since_ms = since_ms, tried = {} }
end

local function describe_error(work)
  if work.has_released then
    return "it has released the leadership"
  end
  local message = host.app(work.app).last_error or "it was killed"
  return message:match "^[^\n]*"
end

-- A futile tenure continues the streak, and the failure of any other tenure begins a new one. A tenure is
-- futile if it was shorter than stability.LONG_MS (10 s), or if it mostly waited and failed after about the
-- same time as the one before. `required_ms` is then how long the next must last: 16 s after one of 8 s.
local function count_failure(key, work)
  local previous = streaks[key] or last_tenures[key]
  local required_ms = stability.required_ms(work, previous and previous.worked_ms)
  local was_futile = required_ms ~= nil
  if not was_futile then
    end_streak(key)
  end
  if not streaks[key] then
    begin_streak(key, work, was_futile)
  end
  local streak = streaks[key]
  streak.error = describe_error(work)
  streak.worked_ms = work.worked_ms
  streak.was_released = work.has_released
  streak.stable_ms = math.max(required_ms or 0, stability.LONG_MS)
  last_tenures[key] = { failed_ms = work.failed_ms, worked_ms = work.worked_ms, streak = streak }
  share_due_ms = 0
  if not was_futile and not work.has_released then
    restart_loops.count(key, work, streak.error)
  end
end

local function has_uncounted_failure(key, work)
  if not work.failed_ms then
    return false
  end
  -- The streak of stopped work ends while another node leads, but the work remains disabled here.
  if work.has_stopped and not streaks[key] then
    return true
  end
  return not last_tenures[key] or last_tenures[key].failed_ms ~= work.failed_ms
end

local function has_recovered(work, streak)
  local running_ms = work.running_ms or 0
  return work.done_ms or running_ms >= streak.stable_ms
end

local function update_streak(key, streak, work)
  if not work or has_recovered(work, streak) then
    end_streak(key)
    return
  end
  -- A tenure in progress may well succeed, so only a failure makes the streak an error.
  local is_idle = work.has_stopped or awaits_retry(key, work)
  if is_idle and core.now_ms() - streak.since_ms >= ERROR_MS then
    streak.is_down = true
  end
  if streak.is_down then
    restart_loops.forget(key) -- The error replaces that warning.
    report_on_leader(key, streak, work)
  end
end

local function update_on_leader()
  local all = index_work()
  active_ms = core.now_ms()
  for key in pairs(last_tenures) do
    if not all[key] then
      last_tenures[key] = nil
    end
  end
  for key, work in pairs(all) do
    if has_uncounted_failure(key, work) then
      count_failure(key, work)
    end
  end
  for key, streak in pairs(streaks) do
    update_streak(key, streak, all[key])
  end
end

-- During an election, every node reports the errors, because no leader does.
local function update_on_follower(leader_id)
  local has_other_leader = leader_id ~= nil and leader_id ~= core.info().id
  for key, streak in pairs(streaks) do
    if core.now_ms() - active_ms > HANDOVER_MS then
      end_streak(key)
    elseif streak.is_down and not has_other_leader then
      report_failing(key, streak)
    end
  end
end

--- Updates the streaks and problems, given core.status(). Returns true while there are any.
function failing_work.update(status)
  local has_loops = restart_loops.update(index_work)
  if status.leader_ready then
    update_on_leader()
  else
    update_on_follower(status.leader_id)
  end
  return has_loops or next(streaks) ~= nil
end

-- ---- the rotation --------------------------------------------------------------------------------

--- Returns the rotation, which the caller must not change, or nil if there is none.
---@return leadership.Rotation?
function failing_work.get_rotation()
  return rotation
end

local function expire_rotation(now_ms)
  if rotation and now_ms - rotation.failed_ms >= waits.FORGET_MS then
    rotation = nil
  elseif rotation then
    waits.expire(rotation, now_ms)
  end
end

--- Creates the rotation, or keeps it from being forgotten. Returns it for the leader to change.
---@return leadership.Rotation
function failing_work.refresh_rotation(now_ms)
  expire_rotation(now_ms)
  rotation = rotation or { tried = {}, waits = {}, left = {}, displaced = {}, movers = {} }
  rotation.failed_ms = now_ms
  return rotation
end

-- Refreshes the waits of the work that has failed for 10 s or asks for a move, or with `is_any` of all work
-- that has a streak. Returns the set of their keys.
local function refresh_waits(now_ms, is_any)
  local keys = {}
  for key, work in pairs(index_work()) do
    local streak = streaks[key]
    local is_request = streak and (work.steps_down or streak.was_released)
    if streak and (is_any or is_request or streak.is_down) then
      local wait_key = is_request and work.app or key
      waits.refresh(rotation, wait_key, host.app(work.app).version, now_ms)
      keys[wait_key] = true
    end
  end
  return keys
end

--- Counts this leader as tried for as long as something fails on it.
function failing_work.update_rotation(is_failing)
  local now_ms = core.cluster_time_ms()
  expire_rotation(now_ms)
  if is_failing then
    failing_work.refresh_rotation(now_ms).tried[core.info().id] = now_ms
    refresh_waits(now_ms, false)
  elseif rotation then
    rotation.tried[core.info().id] = nil
  end
end

--- Forgets which voters have been tried, and returns true. Returns false instead if there is no rotation, or
--- if something fails on this leader.
function failing_work.restart_rotation()
  if not rotation or rotation.tried[core.info().id] then
    return false
  end
  rotation.tried = {}
  return true
end

--- Records a transfer that is about to begin. Returns a function to call if the successor refuses. The
--- successor counts as tried even then, or a voter that cannot take over would be chosen forever.
---@param move leadership.Move
function failing_work.record_move(move, now_ms)
  local recorded = rotation -- A message from another leader can replace `rotation` before the refusal.
  local previous_move_ms = recorded.moved_ms
  local previous_waits = recorded.waits
  if move.resets_rotation then
    recorded.tried = {}
  end
  recorded.tried[core.info().id] = now_ms
  recorded.moved_ms = now_ms
  recorded.index = core.status().commit_index
  if move.successor then
    recorded.tried[move.successor] = now_ms
  end
  recorded.movers[move.failure.app] = now_ms
  -- If an app is down here, a script that returns the leadership at once would cause endless elections.
  if move.failure.steps_down or not move.failure.work then
    recorded.left[core.info().id] = now_ms
  end
  if move.backs_off then
    -- All failing work gets to try another node, so a common outage moves the leadership only once per wait.
    waits.count_move(recorded, refresh_waits(now_ms, true), now_ms)
  end
  share_due_ms = 0
  return function()
    recorded.moved_ms = previous_move_ms
    recorded.waits = previous_waits
  end
end

--- Makes the moves that scripts request to a voter back off, as if that voter had asked to leave.
function failing_work.record_unwilling(id)
  local now_ms = core.cluster_time_ms()
  failing_work.refresh_rotation(now_ms).left[id] = now_ms
end

-- ---- messages ------------------------------------------------------------------------------------

--- Sends the streaks and the rotation to a node. Returns true if it has all of the failing work.
function failing_work.send(id)
  -- `turns` is the name of the rotation in the peer protocol.
  local message = { streaks = streaks, turns = rotation, now_ms = core.now_ms() }
  return core.cluster_call(id, TOPIC, message, CALL_MS) == true
end

--- Keeps the followers up to date, including those that restart.
function failing_work.share()
  if not rotation or core.now_ms() < share_due_ms then
    return
  end
  share_due_ms = core.now_ms() + SHARE_MS
  for _, member in ipairs(core.members()) do
    if member.online and not member.is_self then
      core.spawn(failing_work.send, member.id)
    end
  end
end

local function has_all_failing_work()
  local all = index_work()
  for key in pairs(streaks) do
    if not all[key] then
      return false
    end
  end
  return true
end

local function receive(message)
  if core.is_leader() then
    return false
  end
  local now_ms = core.now_ms()
  -- `moonkeeper status` asks one node after another, and could miss an error that moves between them. This
  -- node therefore keeps its report for a moment after the new leader has taken over the streak.
  for key in pairs(streaks) do
    if not message.streaks[key] or now_ms - reported_ms >= SHARE_MS then
      end_streak(key)
    end
  end
  active_ms = now_ms
  streaks = message.streaks
  rotation = message.turns
  if rotation and not rotation.waits then -- A leader of release 0.7 has created it.
    rotation.waits, rotation.left, rotation.displaced, rotation.movers = {}, {}, {}, {}
  end
  for _, streak in pairs(streaks) do
    streak.since_ms = streak.since_ms + now_ms - message.now_ms -- Each node has its own clock.
  end
  host.notify()
  return has_all_failing_work()
end

core.handle(TOPIC, receive)

return failing_work
