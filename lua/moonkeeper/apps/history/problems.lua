-- Records the start and the resolution of this node's health problems. A resolution waits until the
-- problem has no active successor; see moonkeeper.util.successors. That of leader-only work also
-- waits while the work fails on another leader.
local core = require "moonkeeper.core"
local failing_work = require "moonkeeper.apps.leadership.failing_work"
local names = require "moonkeeper.util.names"
local store = require "moonkeeper.apps.history.store"
local successors = require "moonkeeper.util.successors"
local task = require "moonkeeper.api.task"

local RECHECK_MS = 1000
local FOLLOWS_LEADER = { leader_work_failed = true, leader_work_stopped = true }

local problems = {}

local unrecorded = {} -- health_change events of resolutions, by the code and subject of the problem
local changed = task.event()

local function record(ev)
  local fields = {
    source = "health",
    kind = "problem",
    time_ms = ev.time_ms,
    code = ev.code,
    subject = ev.subject,
    severity = ev.severity,
    message = ev.cause,
  }
  if core.health.is_about_app(ev.code) then
    fields.app = ev.subject:match "^[^/]*" -- The subject is "APP" or "APP/NAME".
  end
  if ev.code == "peer_unreachable" then
    fields.term = ev.term -- The timeline cannot rely on the clocks of different nodes.
  end
  if ev.resolved then
    fields.kind = "problem_resolved"
    fields.severity = "info"
    fields.message = "resolved: " .. ev.cause
  end
  store.record(fields)
end

-- Returns true if a problem that this node no longer reports has only moved or changed its code.
local function continues(ev, active)
  if FOLLOWS_LEADER[ev.code] and failing_work.is_down(ev.subject) then
    return true
  end
  return successors.find(ev, active)[1] ~= nil
end

-- Records the resolutions of the problems that do not continue. The node is asked for its problems,
-- because it announces some of them only if they last, so that its events would not show every
-- successor.
local function record_resolutions()
  local health = core.request "health"
  if not health then
    return
  end
  local active = successors.index(health.problems)
  for _, key in ipairs(names.sorted_keys(unrecorded)) do
    local ev = unrecorded[key] -- Nil if the problem has returned while this loop was yielding.
    if ev and continues(ev, active) then
      ev.time_ms = nil -- The record gets the time at which the problem really ends.
    elseif ev then
      unrecorded[key] = nil
      record(ev)
    end
    core.checkpoint()
  end
end

--- Handles a health_change event.
function problems.on_change(ev)
  local key = ev.code .. " " .. ev.subject
  if ev.resolved then
    unrecorded[key] = ev
    changed:set()
  else
    unrecorded[key] = nil
    record(ev)
  end
end

--- Records the resolutions as they become due. Never returns.
function problems.run()
  while true do
    changed:wait(next(unrecorded) and RECHECK_MS)
    changed:clear()
    record_resolutions()
  end
end

return problems
