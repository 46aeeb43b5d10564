-- Replicated retry state, which lets a new leader continue the backoff of its predecessor. Each
-- attempt is recorded before it starts, so that it counts even if it crashes the leader.
--
-- The state in the record tells the next leader what to do:
--
--   trying    An attempt has started. If another process wrote this, that leader is presumed to
--             have failed during the attempt, so the failure is counted and the pause applies.
--   waiting   The attempt has failed, and the pause applies.
--   stopped   An orderly change of the leader has interrupted the attempt, which is repeated at
--             once.
local mk = require "moonkeeper"

local RETRY_MS = 100
local WRITE_TIMEOUT_MS = 2000
local CLOSE_MS = 1000 -- less than the grace period of leader-only work
local LOST_MAX = 5 -- leader failures after which an event is abandoned

---@class notify.Backoff
---@field lead mk.Holder
---@field settings table
---@field key string Key of the record.
---@field process string Identifies this node process.
---@field pause_ms integer Delay after the next failure.
---@field until_ms integer End of the pause that the previous leader has begun, in cluster time.
---@field id string? ID of the current event.
---@field lost integer Consecutive attempts for that event during which the leader has failed.
---@field is_trying boolean Whether an attempt is in progress.
local Backoff = {}
Backoff.__index = Backoff

local backoff = {}

-- A record can be edited by hand or stem from other settings, so its numbers are not trusted.
local function clamp(value, min, max)
  if math.type(value) ~= "integer" then
    return min
  end
  return math.max(min, math.min(value, max))
end

-- Loads the retry state when this node becomes leader.
function backoff.new(lead, settings, key, process)
  local self = setmetatable({
    lead = lead,
    settings = settings,
    key = key,
    process = process,
    pause_ms = settings.retry_ms,
    until_ms = 0,
    lost = 0,
    is_trying = false,
  }, Backoff)
  local record = self:fetch()
  if type(record) ~= "table" then
    return self
  end
  self.pause_ms = clamp(record.pause_ms, settings.retry_ms, settings.retry_max_ms)
  self.id = record.id
  self.lost = clamp(record.lost, 0, LOST_MAX)
  local was_lost = record.state == "trying" and record.process ~= process
  if was_lost then -- The failed leader could not count the attempt or lengthen the pause itself.
    self.lost = self.lost + 1
    self.pause_ms = math.min(self.pause_ms * 2, settings.retry_max_ms)
  end
  if was_lost or record.state == "waiting" then
    self.until_ms = clamp(record.until_ms, 0, mk.time.cluster_time_ms() + settings.give_up_ms)
  end
  return self
end

-- Returns the stored record, or nil. Retries until the read succeeds or the leadership ends.
function Backoff:fetch()
  while true do
    local record, err = mk.kv.get(self.key)
    if not err then
      return record
    end
    mk.unstable.lead.check(self.lead)
    mk.task.sleep(RETRY_MS)
  end
end

-- Stores the record, with a pause that ends in wait_ms. Retries until that succeeds or the
-- leadership ends.
function Backoff:write(state, wait_ms)
  local record = {
    state = state,
    id = self.id,
    lost = self.lost,
    pause_ms = self.pause_ms,
    until_ms = mk.time.cluster_time_ms() + wait_ms,
    process = self.process,
  }
  local options = { fence = self.lead, reserve = true, timeout_ms = WRITE_TIMEOUT_MS }
  while not mk.kv.set(self.key, record, options) do
    mk.unstable.lead.check(self.lead)
    mk.task.sleep(RETRY_MS)
  end
end

-- Records the start of an attempt. Returns false if the event has caused too many leader failures.
function Backoff:begin(id)
  if self.id ~= id then
    self.id = id
    self.lost = 0
  end
  if self.lost >= LOST_MAX then
    return false
  end
  -- The pause applies only if this leader fails during the attempt.
  self:write("trying", self.pause_ms)
  self.is_trying = true
  return true
end

-- Resets the backoff after an event is finished. The outbox deletes the replicated key.
function Backoff:reset()
  self.is_trying = false
  self.pause_ms = self.settings.retry_ms
  self.id = nil
  self.lost = 0
end

-- Records a failure and returns the retry delay. after_ms is the receiver's Retry-After value.
function Backoff:failed(after_ms)
  self.is_trying = false
  self.lost = 0
  local wait_ms = math.max(self.pause_ms, math.min(after_ms or 0, self.settings.give_up_ms))
  self.pause_ms = math.min(self.pause_ms * 2, self.settings.retry_max_ms)
  self:write("waiting", wait_ms)
  return wait_ms
end

-- If a leader change interrupts a delivery attempt, marks the attempt as stopped so that it is not
-- counted as a leader failure.
function Backoff:close()
  if self.is_trying then
    local _ = mk.task.with_timeout(CLOSE_MS, self.write, self, "stopped", 0)
  end
end

return backoff
