-- Keeps the rotation: which voters have been tried as the leader, and when the leadership was last
-- moved.
--
-- The rotation exists from a failure or a request for a transfer until there has been neither for
-- waits.FORGET_MS. Only the leader changes it. All times are in cluster time, so they remain valid
-- on the next leader. rule.lua declares the fields.
local core = require "moonkeeper.core"
local failing_work = require "moonkeeper.apps.leadership.failing_work"
local host = require "moonkeeper.apps.host"
local waits = require "moonkeeper.apps.leadership.waits"

-- The selections of refresh_waits().
local ALL_WORK <const> = true
local WORK_THAT_NEEDS_A_MOVE <const> = false

local rotation = {}

local current ---@type leadership.Rotation?
local revision = 0 -- see get_revision()

--- Returns the rotation, which the caller must not change, or nil if there is none.
---@return leadership.Rotation?
function rotation.get()
  return current
end

-- Forgets the whole rotation, or else its parts, once they are older than waits.FORGET_MS.
local function expire(now_ms)
  if current and now_ms - current.failed_ms >= waits.FORGET_MS then
    current = nil
  elseif current then
    waits.expire(current, now_ms)
  end
end

--- Creates the rotation, or keeps it from being forgotten. Returns it for the leader to change.
---@return leadership.Rotation
function rotation.refresh(now_ms)
  expire(now_ms)
  current = current or { tried = {}, waits = {}, left = {}, displaced = {}, movers = {} }
  current.failed_ms = now_ms
  return current
end

-- Refreshes the waits of the work that has a streak, and returns the set of their keys. Unless
-- `includes_all` is true, the streak must have become an error, or the work must ask for a move.
local function refresh_waits(now_ms, includes_all)
  local keys = {}
  for _, work in ipairs(failing_work.list_streaks()) do
    if includes_all or work.asks_to_move or work.is_down then
      local wait_key = work.asks_to_move and work.app or work.key
      waits.refresh(current, wait_key, host.app(work.app).version, now_ms)
      keys[wait_key] = true
    end
  end
  return keys
end

--- Counts this leader as tried for as long as something fails on it.
function rotation.update(is_failing)
  local now_ms = core.cluster_time_ms()
  expire(now_ms)
  if is_failing then
    rotation.refresh(now_ms).tried[core.info().id] = now_ms
    refresh_waits(now_ms, WORK_THAT_NEEDS_A_MOVE)
  elseif current then
    current.tried[core.info().id] = nil
  end
end

--- Forgets which voters have been tried, and returns true. Returns false instead if there is no
--- rotation, or if something fails on this leader.
function rotation.restart()
  if not current or current.tried[core.info().id] then
    return false
  end
  current.tried = {}
  return true
end

--- Records a transfer that is about to begin. Returns a function to call if the successor refuses.
--- The successor counts as tried even then, or a voter that cannot take over would be chosen
--- forever.
---@param move leadership.Move
function rotation.record_move(move, now_ms)
  -- A message from another leader can replace `current` before the refusal.
  local recorded = current
  local previous_move_ms = recorded.moved_ms
  -- waits.count_move() replaces this table, and does not modify it.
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
  -- An entry in `left` delays a script's request to return the leadership. A leader on which an app
  -- is down gets one too, because it would hand over again, which would cause endless elections.
  local is_app_down = not move.failure.work
  if move.failure.steps_down or is_app_down then
    recorded.left[core.info().id] = now_ms
  end
  if move.backs_off then
    -- All failing work gets to try another node, so a common outage moves the leadership only once
    -- per wait.
    waits.count_move(recorded, refresh_waits(now_ms, ALL_WORK), now_ms)
  end
  revision = revision + 1
  return function()
    recorded.moved_ms = previous_move_ms
    recorded.waits = previous_waits
  end
end

--- Makes the moves that scripts request to a voter back off, as if that voter had asked to leave.
function rotation.record_unwilling(id)
  local now_ms = core.cluster_time_ms()
  rotation.refresh(now_ms).left[id] = now_ms
end

--- Returns a number that grows with each recorded move.
function rotation.get_revision()
  return revision
end

--- Replaces the rotation with the leader's copy.
---@param received leadership.Rotation?
function rotation.adopt(received)
  current = received
end

return rotation
