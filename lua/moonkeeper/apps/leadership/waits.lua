-- The backoff between moves of the leadership: 10 s, then three times as long for each move, up to
-- an hour.
--
-- The key of a wait is "APP/NAME" for failing work, and "APP" for the moves that an app asks for.
-- The waits are stored in a leadership.Rotation, so that they reach the next leader. All times are
-- cluster time.
local FIRST_MS = 10000
local FACTOR = 3
local MAX_MS = 3600000
local NEVER = -math.huge

---@class leadership.Wait Part of the peer protocol.
---@field delay_ms integer
---@field since_ms integer? Start of the delay. Nil before the first move.
---@field needed_ms integer The last time at which the work was failing, or the app asked for a move.
---@field version integer The newest version of the app that has needed the wait.

local waits = { FORGET_MS = 600000 }

--- Creates a wait, or keeps it from being forgotten. A new wait does not delay the first move. A
--- newer version of the app returns to the shortest delay, which counts from now.
function waits.refresh(rotation, key, version, now_ms)
  local wait = rotation.waits[key]
  if not wait then
    wait = { delay_ms = FIRST_MS, version = version }
  elseif version > wait.version then
    wait = { delay_ms = FIRST_MS, version = version, since_ms = now_ms }
  end
  wait.needed_ms = now_ms
  rotation.waits[key] = wait
end

--- Starts the next, longer delay for a set of keys. The caller can undo that by restoring
--- `rotation.waits`.
function waits.count_move(rotation, keys, now_ms)
  local updated = {}
  for key, wait in pairs(rotation.waits) do
    updated[key] = wait
    if keys[key] then
      local delay_ms = math.min(FACTOR * wait.delay_ms, MAX_MS)
      updated[key] =
        { delay_ms = delay_ms, since_ms = now_ms, needed_ms = now_ms, version = wait.version }
    end
  end
  rotation.waits = updated
end

--- Returns the time until the next move is due, or 0.
---@param start_ms integer? The delay starts no earlier than this.
function waits.remaining_ms(rotation, key, now_ms, start_ms)
  local wait = rotation.waits[key] or { delay_ms = FIRST_MS }
  local since_ms = math.max(wait.since_ms or NEVER, start_ms or NEVER)
  return math.max(0, since_ms + wait.delay_ms - now_ms)
end

local function forget_before(times, limit_ms)
  for name, time_ms in pairs(times) do
    if time_ms <= limit_ms then
      times[name] = nil
    end
  end
end

--- Forgets the waits that were not needed for ten minutes, and the moves of that age.
function waits.expire(rotation, now_ms)
  local limit_ms = now_ms - waits.FORGET_MS
  for key, wait in pairs(rotation.waits) do
    if wait.needed_ms <= limit_ms then
      rotation.waits[key] = nil
    end
  end
  forget_before(rotation.left, limit_ms)
  forget_before(rotation.displaced, limit_ms)
  forget_before(rotation.movers, limit_ms)
end

return waits
