-- The wall clock, which can be stepped at any time and can differ between leaders.
--
-- A step is a change in the offset between the wall clock and the monotonic clock. This module
-- detects steps, and estimates when a job was really deployed if the wall clock was wrong at that
-- time.
--
-- A job must not run for slots from before its deployment.
local mk = require "moonkeeper"

local DAY_MS = 24 * 3600 * 1000
local STEP_MS = 100 -- Smaller changes of the wall clock are ignored.
local STEP_WARN_MS = 60000 -- Larger backward steps are logged.
local SETTLE_MS = 60000 -- delay before trusting a forward step of more than a day
local RETRY_MS = 1000

local clock = {}

-- ---- steps --------------------------------------------------------------------------------------

---@class cron.ClockReader
---@field offset_ms integer Offset of the wall clock after the last step.
---@field suspect_until_ms integer? Monotonic time until which the wall clock is not trusted.
---@field on_step fun()
local Reader = {}
Reader.__index = Reader

local function offset_ms()
  return mk.time.wall_ms() - mk.time.now_ms()
end

-- Returns a reader of the wall clock. It calls on_step() when it notices that the clock has been
-- stepped or can be trusted again.
function clock.reader(on_step)
  return setmetatable({ offset_ms = offset_ms(), on_step = on_step }, Reader)
end

-- Calls on_step() if the clock has been stepped since the last call, or if the time of distrust has
-- ended.
function Reader:detect_step()
  if self.suspect_until_ms and mk.time.now_ms() >= self.suspect_until_ms then
    self.suspect_until_ms = nil
    self.on_step()
  end
  local step_ms = offset_ms() - self.offset_ms
  if math.abs(step_ms) < STEP_MS then
    return
  end
  self.offset_ms = self.offset_ms + step_ms
  if step_ms > DAY_MS then
    mk.log.warn(
      "cron: clock jumped forward by more than a day; pausing for one minute",
      { days = step_ms // DAY_MS }
    )
    self.suspect_until_ms = mk.time.now_ms() + SETTLE_MS
  elseif step_ms < -STEP_WARN_MS then
    mk.log.warn("cron: clock moved backward", { seconds = -step_ms // 1000 })
    if step_ms < -DAY_MS then
      self.suspect_until_ms = nil -- This is taken as the correction of a large forward step.
    end
  end
  self.on_step()
end

-- Returns false for a while after a large forward step, which is often a mistake that is soon
-- corrected.
function Reader:is_trusted()
  self:detect_step()
  return not self.suspect_until_ms
end

-- ---- the time of a deployment -------------------------------------------------------------------

-- The stamp of the moment at which this app first reached the cluster. Its additional field
-- `steady_ms` is the monotonic time of that moment.
local origin

-- Records `origin` in the background. The barrier brings this node's term and cluster time up to
-- date.
function clock.start()
  mk.task.spawn(function()
    while not mk.raft.barrier() do
      mk.task.sleep(RETRY_MS)
    end
    origin = clock.stamp()
    origin.steady_ms = mk.time.now_ms()
  end)
end

-- Returns a *stamp*: the current moment by the wall clock, in cluster time and as a Raft term.
function clock.stamp()
  return {
    wall_ms = mk.time.wall_ms(),
    cluster_ms = mk.time.cluster_time_ms(),
    term = mk.raft.status().term,
  }
end

-- Dates a stamp by the current wall clock instead of the doubtful one with which it was taken.
-- Cluster time does not advance without a leader, so the result can be late by such periods, but is
-- never early.
function clock.correct(stamp)
  local age_ms = mk.time.cluster_time_ms() - stamp.cluster_ms
  return { wall_ms = mk.time.wall_ms() - age_ms, cluster_ms = stamp.cluster_ms, term = stamp.term }
end

-- Returns an upper bound on the time that has passed since a stamp, without using the wall clock:
--
--   age of the stamp = (time from the origin to now) - (time from the origin to the stamp)
--
-- The second part is measured in cluster time, which stands still between leaders. If the stamp
-- follows the origin, that can only make the result too large. If the stamp is from an earlier
-- term, the result could be too small by any amount, so there is no bound.
local function max_age_ms(stamp)
  if not origin or origin.term > stamp.term then
    return math.huge
  end
  local origin_age_ms = mk.time.now_ms() - origin.steady_ms
  local origin_to_stamp_ms = stamp.cluster_ms - origin.cluster_ms
  return origin_age_ms - origin_to_stamp_ms
end

-- Returns the time after which a job that was deployed at `stamp` may have slots.
--
-- That is normally the stamp's wall-clock time. If the clock was behind then, slots from before the
-- deployment would look as if they had been missed, so the time is computed from the stamp's age
-- instead.
--
-- For example, a job is deployed while the clock shows 09:00. Five minutes later, the clock is
-- corrected to 12:05. The result is 12:05 - 5 min - window_ms, which is 11:59 by default. window_ms
-- is the time by which a slot may be late, and has_run tells whether any slot of the job has been
-- processed.
function clock.earliest_ms(stamp, now_ms, window_ms, has_run)
  local deployed_ms = now_ms - max_age_ms(stamp) - window_ms
  -- A job that has already run by the wrong clock catches up after a correction of up to a day, so
  -- that it has no gap in its slots.
  local tolerance_ms = has_run and DAY_MS or 0
  if stamp.wall_ms < deployed_ms - tolerance_ms then
    return deployed_ms
  end
  return stamp.wall_ms
end

return clock
