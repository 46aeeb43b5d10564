-- Follows the leader-only work that is failing, and reports it.
--
-- Terms:
--
--   tenure    one execution of such work
--   streak    begins with a failure, and ends when the work has recovered
--   recover   to have a tenure that returns, or that runs for the streak's `stable_ms`
--   futile    a tenure that has failed without achieving anything; see work/stability.lua
--   down      work whose streak has lasted for DOWN_MS, which is reported as an error
--   healthy   work of which no retry has failed on this leader. The failures of other work must not
--             interrupt it, even while it is still recovering.
--
-- A `work` is an element of host.leader_work(). These of its fields give its state on this node:
--
--   running_ms     duration: the age of a tenure that is in progress
--   done_ms        duration: the age of a tenure whose function has returned
--   worked_ms      duration: the length of the last failed tenure
--   failed_ms      instant: when that tenure failed
--   has_released   the work has given up the leadership itself, which counts as a failure
--   has_stopped    the work is not retried on this node
--   steps_down     the work asks that its failure move the leadership
--
-- Work that `is_interruptible` loses nothing by moving to another node.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local names = require "moonkeeper.util.names"
local restart_loops = require "moonkeeper.apps.leadership.restart_loops"
local stability = require "moonkeeper.work.stability"

local REPORT_OVERLAP_MS = 1000 -- see adopt()
local DOWN_MS = 10000
-- A node that does not lead keeps the streaks for this time after it has led or has received them.
-- They thus survive an election, but a much later leadership starts without them.
local HANDOVER_MS = 15000
local IN_PLACE_REMEDY = "See moonkeeper apps logs %s, and fix the cause. To try another node, run "
  .. "moonkeeper transfer, which also restarts all other leader-only work. To let this work move "
  .. 'automatically, make it a singleton or set on_error = "step_down"'

---@class failing_work.Streak Part of the peer protocol.
---@field since_ms integer Time of the first failure.
---@field error string Message of the last failure.
---@field worked_ms integer Length of the last failed tenure.
---@field was_released boolean True if that tenure has released the leadership.
---@field stable_ms integer How long a tenure must run to count as a recovery.
---@field is_down boolean? True once the work is down.

---@class failing_work.Tenure A tenure that has failed on this node.
---@field failed_ms integer
---@field worked_ms integer
---@field streak failing_work.Streak The streak to which it belongs, which may have ended or been replaced.

local failing_work = {}

-- The key of work is "APP/NAME".
local streaks = {} ---@type table<string, failing_work.Streak>
local last_tenures = {} ---@type table<string, failing_work.Tenure>
local revision = 0 -- see get_revision()
local reported_ms = 0 -- the last time at which this node reported an error
local active_ms = 0 -- the last time at which this node was the leader or received streaks

-- ---- the state of work --------------------------------------------------------------------------

-- Work that has released the leadership before can do so again after its function has returned. The
-- return is then no proof of a recovery, so the work counts as still running.
local function discount_return(work, streak)
  if work.done_ms and streak and streak.was_released then
    work.running_ms = work.done_ms
    work.done_ms = nil
  end
end

-- Returns the elements of host.leader_work() by key, as corrected by discount_return().
local function assess_work()
  local by_key = {}
  for _, work in ipairs(host.leader_work()) do
    local key = work.app .. "/" .. work.name
    discount_return(work, streaks[key])
    by_key[key] = work
  end
  return by_key
end

-- Returns true if a tenure of the work's current streak has failed on this node. An inherited
-- streak is a new table (see adopt()), to which no tenure refers yet.
local function has_failed_here(key)
  return last_tenures[key] ~= nil and last_tenures[key].streak == streaks[key]
end

-- Returns true if the work has failed here, and that was not the failure with which its streak
-- began.
local function has_retry_failed_here(key)
  return has_failed_here(key) and last_tenures[key].failed_ms > streaks[key].since_ms
end

-- Returns true if the work has failed here and has yet to be started again. The streak alone does
-- not show that, because it outlasts planned stops and deployments, after which the work has no
-- `failed_ms`.
local function awaits_retry(key, work)
  return has_failed_here(key) and work.failed_ms and not work.running_ms and not work.has_stopped
end

-- Returns true if a transfer would set the work back. That includes work that has yet to start,
-- because each transfer would delay it again.
local function loses_by_moving(work)
  if work.is_interruptible or work.done_ms or work.has_stopped then
    return false
  end
  return host.app(work.app).state ~= "failed"
end

function failing_work.has_streak(key)
  return streaks[key] ~= nil
end

--- Returns true if the work is down on the leader, as far as this node knows.
function failing_work.is_down(key)
  return streaks[key] ~= nil and streaks[key].is_down == true
end

--- Returns true if any work has failed on this leader and has not recovered.
function failing_work.has_any_failed_here()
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
  local all = assess_work()
  for _, key in ipairs(names.sorted_keys(all)) do
    if key ~= ignored_key and loses_by_moving(all[key]) and not has_retry_failed_here(key) then
      return key
    end
  end
  return nil
end

--- Returns the sorted keys of the work that a transfer would interrupt, and that runs without a
--- streak.
function failing_work.list_running_without_streak()
  local keys = {}
  for key, work in pairs(assess_work()) do
    if work.running_ms and loses_by_moving(work) and not streaks[key] then
      keys[key] = true
    end
  end
  return names.sorted_keys(keys)
end

--- Returns the work that awaits a retry on this leader. A tenure in progress may well succeed.
---@return leadership.Failure[]
function failing_work.list_failures()
  local all = assess_work()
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
        is_lasting = streaks[key].is_down, -- the name that rule.lua uses
        steps_down = work.steps_down,
      })
    end
  end
  return failures
end

--- Returns all work that has a streak. `asks_to_move` is true if it steps down or has released the
--- leadership.
---@return { key: string, app: string, is_down: boolean?, asks_to_move: boolean? }[]
function failing_work.list_streaks()
  local list = {}
  for key, work in pairs(assess_work()) do
    local streak = streaks[key]
    if streak then
      table.insert(list, {
        key = key,
        app = work.app,
        is_down = streak.is_down,
        asks_to_move = work.steps_down or streak.was_released,
      })
    end
  end
  return list
end

-- ---- problems -----------------------------------------------------------------------------------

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

-- Reports work that is down. Work that asks for a move is not held back by any healthy neighbor.
local function report_on_leader(key, streak, work)
  if work.has_stopped then
    report_stopped(key, streak)
  elseif work.steps_down or streak.was_released then
    report_failing(key, streak)
  else
    report_failing(key, streak, failing_work.find_healthy(key))
  end
end

-- ---- streaks ------------------------------------------------------------------------------------

local function end_streak(key)
  streaks[key] = nil
  revision = revision + 1 -- A drain may be waiting for this.
  host.set_problem("leader_work_failed", key, nil)
  host.set_problem("leader_work_stopped", key, nil)
end

local function begin_streak(key, work, was_futile)
  local since_ms = work.failed_ms
  -- A tenure this long looked like a recovery while it ran. As it has turned out to be futile, the
  -- streak counts from its start.
  if was_futile and work.worked_ms >= stability.LONG_MS then
    since_ms = since_ms - work.worked_ms
  end
  streaks[key] = { since_ms = since_ms }
end

local function describe_error(work)
  if work.has_released then
    return "it has released the leadership"
  end
  local message = host.app(work.app).last_error or "it was killed"
  return message:match "^[^\n]*"
end

-- Returns whether the tenure that has just failed was futile, and how long the next must run to
-- count as a recovery.
local function judge_tenure(key, work)
  -- Either record has the length of the previous failed tenure. The streak's may come from another
  -- node.
  local previous = streaks[key] or last_tenures[key]
  local required_ms = stability.required_ms(work, previous and previous.worked_ms)
  if not required_ms then
    return false, stability.LONG_MS
  end
  return true, math.max(required_ms, stability.LONG_MS)
end

-- A futile tenure continues the streak, and the failure of any other tenure begins a new one.
local function count_failure(key, work)
  local was_futile, stable_ms = judge_tenure(key, work)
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
  streak.stable_ms = stable_ms
  last_tenures[key] = { failed_ms = work.failed_ms, worked_ms = work.worked_ms, streak = streak }
  revision = revision + 1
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

-- Ends the streak if its work has recovered or no longer exists. Otherwise, reports the work once
-- it is down.
local function update_streak(key, streak, work)
  if not work or has_recovered(work, streak) then
    end_streak(key)
    return
  end
  -- A tenure in progress may well succeed, so only a failure can mark the work as down.
  local is_idle = work.has_stopped or awaits_retry(key, work)
  if is_idle and core.now_ms() - streak.since_ms >= DOWN_MS then
    streak.is_down = true
  end
  if streak.is_down then
    restart_loops.forget(key) -- The error replaces that warning.
    report_on_leader(key, streak, work)
  end
end

local function update_on_leader()
  local all = assess_work()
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
  local has_loops = restart_loops.update(assess_work)
  if status.leader_ready then
    update_on_leader()
  else
    update_on_follower(status.leader_id)
  end
  return has_loops or next(streaks) ~= nil
end

-- ---- passing the streaks on ---------------------------------------------------------------------

--- Returns the streaks by key, which the caller must not change.
---@return table<string, failing_work.Streak>
function failing_work.get_streaks()
  return streaks
end

--- Returns a number that grows whenever work fails or a streak ends.
function failing_work.get_revision()
  return revision
end

--- Replaces the streaks with the leader's copy.
---@param received table<string, failing_work.Streak>
---@param sent_ms integer The leader's core.now_ms() when it sent them.
function failing_work.adopt(received, sent_ms)
  local now_ms = core.now_ms()
  -- `moonkeeper status` asks one node after another, and could miss an error that moves between
  -- them. This node therefore keeps its report for a moment after the new leader has taken over the
  -- streak. A later call clears the report, or else update_on_follower() does after HANDOVER_MS.
  for key in pairs(streaks) do
    if not received[key] or now_ms - reported_ms >= REPORT_OVERLAP_MS then
      end_streak(key)
    end
  end
  active_ms = now_ms
  streaks = received
  for _, streak in pairs(streaks) do
    streak.since_ms = streak.since_ms + now_ms - sent_ms -- Each node has its own clock.
  end
end

--- Returns true if the apps of this node define all of the work that has a streak.
function failing_work.is_defined_here()
  local all = assess_work()
  for key in pairs(streaks) do
    if not all[key] then
      return false
    end
  end
  return true
end

return failing_work
