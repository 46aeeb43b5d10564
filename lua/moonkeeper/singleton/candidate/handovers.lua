-- Hands a singleton (`self`) over to another node after an operator has requested a move or a
-- drain. The holder releases the singleton only once another node is ready to take it.
--
-- A release cannot be undone. Work whose stop can fail therefore *guards* its handovers, including
-- those for `prefer`: it stops before the release, and the tenure continues if that fails. A
-- guarded handover has three steps:
--
--   1. The requester calls phase.begin_handover(). For a move or a drain, the requester is the task
--      that runs serve_requests(). For `prefer`, it is state.update().
--   2. The work's task in guard() stops the work. It then either releases the singleton, or records
--      the reason in `held.stop_failure`. In both cases, it calls phase.end_handover().
--   3. serve_requests() waits for that call. If the tenure continues, it forgets the successor.
local backoff = require "moonkeeper.util.backoff"
local core = require "moonkeeper.core"
local failures = require "moonkeeper.singleton.failures"
local nodes = require "moonkeeper.api.cluster.nodes"
local phase = require "moonkeeper.singleton.phase"
local rivals = require "moonkeeper.singleton.rivals"
local state = require "moonkeeper.singleton.candidate.state"
local task = require "moonkeeper.api.task"

--- The fields of a tenure that concern its handovers.
---@class handovers.Fields
---@field is_guarded boolean? True during guard().
---@field handover singleton.Handover? The handover for which guarded work is stopping.
---@field stop_failure { version: integer, reason: string }? The last handover whose stop has failed.
---@field drain_failure { version: integer, reason: string }? Why a drain could not move the work.

local SEARCH_MAX_MS = 2000 -- longest pause of a draining holder in its search for a successor
local MOVE_MS = 3000 -- time for the target of a move to confirm that it is ready

local handovers = {}

-- Runs in a task of the work until that task is canceled. Calls stop() for each handover, and
-- releases the singleton if the result is true. Otherwise, stop() returns nil and the reason, and
-- must restart the work.
function handovers.guard(held, stop)
  local self = held.singleton
  local _ <close> = setmetatable({}, {
    __close = function()
      held.is_guarded = false
      phase.end_handover(held)
      self.changed:set()
    end,
  })
  held.is_guarded = true
  if self.is_resuming then
    state.end_resumption(self)
    state.update(self)
  end
  while true do
    state.wait_until(self, function()
      return held.handover
    end)
    local has_stopped, reason = stop()
    if has_stopped then
      state.release(self, held.handover.reason)
    else
      core.log("warn", "cannot hand over the singleton", { singleton = self.name, reason = reason })
      held.stop_failure = { version = held.handover.version, reason = reason }
    end
    phase.end_handover(held)
    state.update(self)
  end
end

-- Releases the singleton, unless its work is guarded and fails to stop. Returns once that is
-- decided. The optional `successor` gets a reservation.
---@param handover singleton.Handover
local function attempt_handover(self, held, handover, successor)
  -- A restart that has begun during the search for a successor has named this node, and must keep
  -- it.
  if phase.is_ending(held) then
    return
  end
  held.successor = successor or held.successor
  if not held.is_guarded then
    return state.release(self, handover.reason)
  end
  phase.begin_handover(held, handover)
  state.update(self)
  state.wait_until(self, function()
    return not held.handover
  end)
  if not phase.is_ending(held) then
    held.successor = nil
  end
end

-- Returns the node that a move request names or, if it names none, the best one. That node must be
-- ready.
local function find_target(self, request)
  if not request.node then
    -- The maximal log index admits a node no matter when the work has failed there.
    return rivals.find_successor(self, math.maxinteger)
  end
  return rivals.can_take(self, request.node) and request.node or nil
end

-- Carries out `moonkeeper singletons move`. The target may be slow to answer, or this node may not
-- have seen the end of its drain yet. A request is tried only briefly, because the operator is
-- waiting for the outcome and must not be surprised by a move at some later time.
local function move(self, held, request, version)
  local until_ms = core.now_ms() + MOVE_MS
  local node = find_target(self, request)
  while not node and core.now_ms() < until_ms do
    task.sleep(rivals.RECHECK_MS)
    if self.move_request ~= request or phase.is_ending(held) then
      return
    end
    node = find_target(self, request)
  end
  if not node then
    return core.log(
      "warn",
      "cannot move the singleton: no node is ready",
      { singleton = self.name }
    )
  end
  local handover = { version = version, reason = ("%s moved it to %s"):format(request.user, node) }
  attempt_handover(self, held, handover, { node = node, moved_by = tostring(request.user) })
end

-- Publishes the latest failure since the drain began, so that `moonkeeper drain` can give up.
local function publish_drain_failure(self, held, drain_version)
  local reason = drain_version and failures.describe_latest(self, drain_version)
  if reason then
    held.drain_failure = { version = drain_version, reason = reason }
  else
    held.drain_failure = nil
  end
  self.on_state()
end

-- After a failed stop, only a later command to drain the node may interrupt the work again.
local function is_drain_requested(held)
  local failed_version = held.stop_failure and held.stop_failure.version or 0
  return (nodes.drain_version() or 0) > failed_version
end

-- Runs for the whole tenure. After an operator has requested a move or a drain, releases the
-- singleton as soon as another node is ready to take it.
function handovers.serve_requests(self, held)
  local handled -- the last move request that was tried
  local failed_searches = 0
  local function is_move_requested()
    local request = self.move_request
    return request ~= nil and request ~= handled and request.token == held.token
  end
  while true do
    state.wait_until(self, function()
      return not self.is_resuming and (is_move_requested() or is_drain_requested(held))
    end)
    if phase.is_ending(held) then
      return
    end
    -- The log index of the drain command. A node on which the work has failed since is no
    -- successor.
    local drain_version = nodes.drain_version()
    if is_move_requested() then
      handled = self.move_request
      move(self, held, handled, self.move_version)
    elseif rivals.find_successor(self, drain_version or 0) and nodes.is_draining() then
      -- The search yields, so the drain may have ended or been repeated in the meantime.
      local handover = { version = nodes.drain_version(), reason = "the node is draining" }
      attempt_handover(self, held, handover)
    else
      publish_drain_failure(self, held, drain_version)
      failed_searches = failed_searches + 1
      local pause_ms = backoff.delay_ms(rivals.RECHECK_MS, SEARCH_MAX_MS, failed_searches)
      state.wait_until(self, is_move_requested, pause_ms)
    end
  end
end

return handovers
