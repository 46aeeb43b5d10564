-- The wall clock, which can be stepped at any time and can differ between leaders.
local mk = require "moonkeeper"

local DAY_MS = 24 * 3600 * 1000
local STEP_MS = 100 -- Smaller changes of the wall clock are ignored.
local STEP_WARN_MS = 60000 -- Larger backward steps are logged.
local SETTLE_MS = 60000 -- delay before trusting a forward step of more than a day
local RETRY_MS = 1000

local clock = {}

-- ---- steps ---------------------------------------------------------------------------------------

local Reader = {}
Reader.__index = Reader

local function offset_ms() return mk.time.wall_ms() - mk.time.now_ms() end

-- Returns a reader of the wall clock. It calls on_step() when it notices that the clock has been stepped.
function clock.reader(on_step) return setmetatable({ offset_ms = offset_ms(), on_step = on_step }, Reader) end

function Reader:detect_step()
  local step_ms = offset_ms() - self.offset_ms
  if math.abs(step_ms) < STEP_MS then return end
  self.offset_ms = self.offset_ms + step_ms
  if step_ms > DAY_MS then
    mk.log.warn("cron: clock jumped forward by more than a day; pausing for one minute",
      { days = step_ms // DAY_MS })
    self.trusted_ms = mk.time.now_ms() + SETTLE_MS
  elseif step_ms < -STEP_WARN_MS then
    mk.log.warn("cron: clock moved backward", { seconds = -step_ms // 1000 })
    if step_ms < -DAY_MS then self.trusted_ms = nil end
  end
  self.on_step()
end

-- Returns the time, or nil and the delay until the clock can be trusted.
function Reader:read()
  self:detect_step()
  local wait_ms = self.trusted_ms and self.trusted_ms - mk.time.now_ms()
  if wait_ms and wait_ms > 0 then return nil, wait_ms end
  return mk.time.wall_ms()
end

-- ---- the time of a deployment --------------------------------------------------------------------

local origin -- stamp of the moment at which this app first reached the cluster, plus `steady_ms`

function clock.start()
  mk.task.spawn(function()
    while not mk.raft.barrier() do mk.task.sleep(RETRY_MS) end
    origin = clock.stamp()
    origin.steady_ms = mk.time.now_ms()
  end)
end

-- Returns the current moment, for use with clock.earliest_ms().
function clock.stamp()
  return { wall_ms = mk.time.wall_ms(), cluster_ms = mk.time.cluster_time_ms(), term = mk.raft.status().term }
end

function clock.is_stamp(value)
  return type(value) == "table" and math.type(value.wall_ms) == "integer"
    and math.type(value.cluster_ms) == "integer" and math.type(value.term) == "integer"
end

-- Returns bounds on the time that has passed since a stamp. Cluster time stands still between leaders, so
-- the upper bound is known only if this app has been running since the term of the stamp.
local function age_of(stamp)
  local min_ms = math.max(0, mk.time.cluster_time_ms() - stamp.cluster_ms)
  if not origin or origin.term > stamp.term then return min_ms, math.huge end
  return min_ms, mk.time.now_ms() - origin.steady_ms - (stamp.cluster_ms - origin.cluster_ms)
end

-- Returns the time after which a job that was deployed at `stamp` may have slots. That is the stamp's own
-- reading, unless the age of the stamp shows that this reading and now_ms cannot both be right.
function clock.earliest_ms(stamp, now_ms, window_ms, has_run)
  local min_age_ms, max_age_ms = age_of(stamp)
  -- A clock that was far ahead at the deployment must not suspend the job until it catches up.
  if stamp.wall_ms > now_ms - min_age_ms + DAY_MS then return now_ms - min_age_ms end
  -- A clock that was behind must not make older slots look as if they had been missed. A job that has already
  -- run by that clock catches up after a moderate correction, so that it has no gap in its slots.
  local deployed_ms = now_ms - max_age_ms - window_ms
  if stamp.wall_ms < deployed_ms - (has_run and DAY_MS or 0) then return deployed_ms end
  return stamp.wall_ms
end

return clock
