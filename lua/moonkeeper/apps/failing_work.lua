-- Follows the leader-only work that keeps failing, reports it, and decides when another node should try it.
--
-- A streak begins with a failure, and ends when a run has returned or has lasted long enough. Only the leader
-- has streaks. It sends them to its successor, so that the error and the delay between elections continue.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local names = require "moonkeeper.names"

local PROBLEM, TOPIC, CALL_MS = "leader_work_failed", "moonkeeper.failing_work", 1000
local ERROR_MS = 10000
-- A run has lasted long enough after twice the length of the run that failed, within these bounds.
local STABLE_MIN_MS, STABLE_MAX_MS = 10000, 30000
local FAILURES_PER_NODE = 3
-- The pause after all candidates have failed, which then doubles.
local PAUSE_MIN_MS, PAUSE_MAX_MS = 30000, 300000
-- Streaks outlast a leadership by this much, and arrive at most this long before the next one.
local HANDOVER_MS = 15000

local failing_work = {}

-- By "APP/NAME", { since_ms, stable_ms, is_down, error, failures }. `failures` counts those on this node.
local streaks = {}
local seen_ms = {} -- time of the last failure of each work that has been counted
-- `tried` is the set of the nodes that have failed in this round, and `due_ms` is the start of the next.
local round = { tried = {}, pause_ms = 0 }
local active_ms = 0 -- the last time at which this node was the leader or received streaks
local obstacle -- a healthy work that a transfer would restart, or nil

local function index_work()
  local by_key = {}
  for _, work in ipairs(host.leader_work()) do by_key[work.app .. "/" .. work.name] = work end
  return by_key
end

local function end_streak(key)
  streaks[key] = nil
  host.set_problem(PROBLEM, key, nil)
  if not next(streaks) then round = { tried = {}, pause_ms = 0 } end
end

local function count_failure(key, work)
  local streak = streaks[key] or { since_ms = work.failed_ms, failures = 0 }
  streaks[key], seen_ms[key] = streak, work.failed_ms
  streak.failures = streak.failures + 1
  streak.stable_ms = math.min(math.max(2 * work.failed_after_ms, STABLE_MIN_MS), STABLE_MAX_MS)
  streak.error = (host.app(work.app).last_error or "it was killed"):match "^[^\n]*"
end

-- Subscriptions and the other bundled scripts resume on the next leader without an interruption.
local function belongs_to_user(work)
  if work.name:find "^subscription:" then return false end
  return work.path == "bundled:worker" or not work.path:find "^bundled:"
end

local function report(key, streak)
  local cause = ("leader-only work %s keeps failing"):format(key)
  if obstacle then
    cause = ("%s, and stays on this node so as not to restart %s; make it a singleton"):format(cause,
      obstacle)
  end
  host.set_problem(PROBLEM, key, streak.is_down and cause .. ": " .. streak.error or nil)
end

local function update_on_leader()
  local all, now_ms = index_work(), core.now_ms()
  active_ms, obstacle = now_ms, nil
  for key in pairs(seen_ms) do seen_ms[key] = all[key] and seen_ms[key] end
  for _, key in ipairs(names.sorted_keys(all)) do
    local work = all[key]
    if work.failed_ms and work.failed_ms ~= seen_ms[key] then count_failure(key, work) end
    if work.running_ms and not streaks[key] and belongs_to_user(work) then obstacle = obstacle or key end
  end
  for key, streak in pairs(streaks) do
    local work = all[key]
    if not work or work.is_done or (work.running_ms or 0) >= streak.stable_ms then
      end_streak(key)
    else
      -- A run in progress may well succeed, so only a failure turns the streak into an error.
      local is_waiting = streak.failures > 0 and not work.running_ms
      streak.is_down = streak.is_down or is_waiting and now_ms - streak.since_ms >= ERROR_MS
      report(key, streak)
    end
  end
end

--- Updates the streaks and problems. Returns true while there are any.
function failing_work.update(is_leader)
  if is_leader then update_on_leader() end
  for key in pairs(streaks) do
    if core.now_ms() - active_ms > HANDOVER_MS then end_streak(key) end
  end
  return next(streaks) ~= nil
end

--- Returns true if the work should move to a node for which is_untried() is true.
function failing_work.wants_transfer()
  if obstacle or round.due_ms and core.now_ms() < round.due_ms then return false end
  local all = index_work()
  for key, streak in pairs(streaks) do
    if streak.failures >= FAILURES_PER_NODE and all[key] and not all[key].running_ms then return true end
  end
  return false
end

function failing_work.is_untried(id) return not round.tried[id] end

--- Notes that no candidate remains. If none was available at all, there is no reason to pause.
function failing_work.end_round()
  if not next(round.tried) then return end
  local pause_ms = math.min(math.max(2 * round.pause_ms, PAUSE_MIN_MS), PAUSE_MAX_MS)
  round = { tried = {}, pause_ms = pause_ms, due_ms = core.now_ms() + pause_ms }
end

--- Sends the streaks to a candidate, which counts as tried from now on. Returns true if it has that work.
function failing_work.offer(id)
  round.tried[id], round.tried[core.info().id] = true, true
  local message = { streaks = streaks, now_ms = core.now_ms(), tried = round.tried,
    pause_ms = round.pause_ms }
  return core.cluster_call(id, TOPIC, message, CALL_MS) == true
end

local function accept_offer(message)
  local all = index_work()
  for key in pairs(message.streaks) do
    if not all[key] then return false end
  end
  active_ms, round = core.now_ms(), { tried = message.tried, pause_ms = message.pause_ms }
  for key, streak in pairs(message.streaks) do
    streak.since_ms, streak.failures = streak.since_ms - message.now_ms + active_ms, 0
    streaks[key] = streak
  end
  host.notify()
  return true
end

core.handle(TOPIC, accept_offer)

return failing_work
