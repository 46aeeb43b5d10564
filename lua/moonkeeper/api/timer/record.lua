-- The record of a durable timer. The key mk.timer/APP/NAME holds a timer.State, with the cluster
-- time at which the last successful call began. Until there is such a call, that is the time of the
-- timer's first start. Release 0.10 stores only this time, unless a call has failed.
--
-- A failed call restarts the work, possibly on another node. Until a call succeeds, the state
-- therefore describes the failures, so that each start of the timer continues their report and
-- their backoff. A new version of the app ends the backoff, and so does an operator who restarts
-- the app (apps/manager/timer_keys.lua), or who restarts or resets the singleton.
--
-- A request that fails is repeated by the timer's task. If it failed the work instead, the restart
-- would repeat a call that has succeeded.
local callback = require "moonkeeper.util.callback"
local backoff_ms = require("moonkeeper.util.backoff").delay_ms
local core = require "moonkeeper.core"
local error_text = require "moonkeeper.util.error_text"
local kv = require "moonkeeper.api.kv"
local lease = require "moonkeeper.api.lease"
local raft = require "moonkeeper.api.raft"
local task = require "moonkeeper.api.task"
local watch_sharing = require "moonkeeper.api.timer.sharing"

local RETRY_MS = 1000
local BACKOFF_MIN_MS = 1000
local CLOCK_LEASE_MS = 3600000 -- The lease only has to exist, so a long TTL saves renewals.
-- time for which a report outlasts a failed timer, whose work has yet to restart
local RESTART_MS = 10000
local _, ERROR_AFTER_MS = core.health.retry_times(1)

---@class timer.State
---@field time_ms integer Cluster time from which the interval counts.
---@field failed_ms integer? Cluster time of the first of the consecutive failures.
---@field error string? Public text of the last error, once the failures span ERROR_AFTER_MS.
---@field backoff timer.Backoff? Present while the last call has failed.
---@field work string? Title of the work that has written the state.
---@field lease_id integer? The `clock_lease` of that timer.
---@field app_version integer? Version of that app, if it is deployed.

---@class timer.Backoff The consecutive failed calls of one version of the app.
---@field app_version integer?
---@field count integer
---@field last_ms integer Cluster time of the last failure.
---@field token integer? Token of the holder at that time.

---@class timer.Record
---@field name string
---@field key string
---@field fn function The timer's function, at whose line a failure is reported.
---@field holder mk.Holder The work of the timer.
---@field work string Title of that work.
---@field clock_lease lease.Lease? See preserve_cluster_time().
---@field task mk.Task The timer's task.
---@field state timer.State
---@field has_failed boolean? True if the last call of this timer has failed.
---@field reporter mk.Task? See report().
---@field retry_wall_ms integer? Time of the next call, during a backoff.
local Record = {}
Record.__index = Record

-- Returns the result of request(self) once it has succeeded.
local function repeat_request(self, request)
  local since_ms = core.now_ms()
  while true do
    local result, err = request(self)
    if not err then
      callback.clear()
      return result
    end
    local text = ("cannot update %s: %s"):format(self.key, error_text(err))
    callback.report(self.fn, text, since_ms)
    core.sleep(RETRY_MS)
  end
end

local function write(self)
  local state = self.state
  state.work = self.work
  state.lease_id = self.clock_lease.id
  state.app_version = core.info().app_version
  -- `reserve` lets the write use the part of the quota that is set aside for bookkeeping.
  return kv.set(self.key, state, { fence = self.holder, reserve = true })
end

-- Returns the timer.State in a value of the key, or nil if the value is missing or invalid.
local function decode(value)
  local state = type(value) == "table" and value or { time_ms = value }
  return math.type(state.time_ms) == "integer" and state or nil
end

-- Returns the remedy of a timer that waits to repeat a failed call, or else nil.
local function format_remedy(self)
  if not self.retry_wall_ms then
    return nil
  end
  local app = core.info().app
  return (
    "See moonkeeper apps logs %s, and fix the cause. The call is repeated at %s. To repeat it now, "
    .. "run moonkeeper apps restart %s"
  ):format(app, os.date("!%Y-%m-%dT%H:%M:%SZ", self.retry_wall_ms // 1000), app)
end

-- Reports the error for as long as the current task runs. After a failed call, the report must
-- bridge the pause before the restart, unless a call succeeds on another node.
local function report(self)
  local opts = { remedy = format_remedy(self) }
  callback.report(self.fn, self.state.error, core.now_ms() - ERROR_AFTER_MS, opts)
  core.wait_task(self.task)
  local until_ms = core.now_ms() + RESTART_MS
  while self.has_failed and core.now_ms() < until_ms do
    local state = decode(kv.get(self.key, { read = "local" }))
    if state and state.time_ms ~= self.state.time_ms then
      return
    end
    core.sleep(RETRY_MS)
  end
end

local function set_state(self, state)
  if self.reporter then
    self.reporter:cancel "the timer's state has changed"
  end
  self.state = state
  self.reporter = state.error and core.spawn_shared(report, self)
end

--- Like store(), but makes only one attempt.
function Record:try_store(time_ms)
  self.has_failed = false
  set_state(self, { time_ms = time_ms })
  return write(self)
end

--- Stores the cluster time from which the next interval counts, and ends any failure.
function Record:store(time_ms)
  repeat_request(self, function()
    return self:try_store(time_ms)
  end)
end

-- Returns the log index at which an operator has last restarted or reset the work, or 0.
local function find_operator_index(self)
  local singleton = type(self.holder) == "table" and self.holder.singleton
  return singleton and math.max(singleton.order_version, singleton.reset_version) or 0
end

-- Returns the timer.Backoff, unless a deployment or an operator has ended it.
local function find_backoff(self)
  local backoff = self.state.backoff
  if not backoff or backoff.app_version ~= core.info().app_version then
    return nil
  end
  if backoff.token and backoff.token < find_operator_index(self) then
    return nil
  end
  return backoff
end

--- Records a failed call with the public text of its error. The write is not repeated, because that
--- would delay the restart of the work. The next failure writes again.
function Record:store_failure(text)
  local now_ms = core.cluster_time_ms()
  local state = { time_ms = self.state.time_ms, failed_ms = self.state.failed_ms or now_ms }
  if now_ms - state.failed_ms >= ERROR_AFTER_MS then
    state.error = text
  end
  local earlier = find_backoff(self)
  if earlier and type(self.holder) == "table" then
    self.holder.is_relapse = true -- The delay can outlast the singleton's memory of the failure.
  end
  state.backoff = {
    app_version = core.info().app_version,
    count = earlier and earlier.count + 1 or 1,
    last_ms = now_ms,
    token = self.holder.token,
  }
  self.has_failed = true
  set_state(self, state)
  write(self)
end

--- Returns the time that has passed of the current interval. Creates the record if there is none.
--- Call preserve_cluster_time() first.
function Record:open()
  local found = repeat_request(self, function()
    return raft.query("kv", "get", { key = self.key })
  end)
  local state = decode(found.value)
  set_state(self, state or { time_ms = core.cluster_time_ms() })
  -- A record from an earlier holder or version is written too, so that other work with this timer's
  -- name notices it. A write at every start would make a script spin that replaces its timer
  -- whenever a key changes. The token is the log index at which the holder has begun.
  local is_current = state
    and found.version > self.holder.token
    and state.app_version == core.info().app_version
  if is_current then
    core.spawn(watch_sharing, self, found.index + 1, state)
  else
    core.spawn(watch_sharing, self, repeat_request(self, write).version + 1)
  end
  return math.max(0, core.cluster_time_ms() - self.state.time_ms)
end

-- Sets the event when the backoff has been ended. Neither a reset nor a deployment of new settings
-- has to restart the work.
local function watch_backoff(self, ended)
  while find_backoff(self) do
    core.sleep(RETRY_MS)
    -- Leader-only work that merely waits has not recovered, or it would never leave a broken host.
    core.reset_tenure_age()
  end
  ended:set()
end

--- Waits until a failed call may be repeated. The delay doubles with each failure, up to max_ms.
function Record:back_off(max_ms)
  local backoff = find_backoff(self)
  if not backoff then
    return
  end
  -- An interval need not be an integer, so it is applied separately.
  local delay_ms = math.min(max_ms, backoff_ms(BACKOFF_MIN_MS, math.maxinteger, backoff.count))
  local left_ms = math.ceil(delay_ms - math.max(0, core.cluster_time_ms() - backoff.last_ms))
  if left_ms <= 0 then
    return
  end
  self.retry_wall_ms = core.wall_ms() + left_ms
  set_state(self, self.state)
  -- The timer's task waits only once, so that `apps tasks` shows when the call is due.
  local ended = task.event()
  local watcher = core.spawn(watch_backoff, self, ended)
  ended:wait(left_ms)
  watcher:cancel "the backoff has ended"
  core.reset_tenure_age()
  self.retry_wall_ms = nil
  set_state(self, self.state)
end

--- Keeps a restart of the whole cluster from setting cluster time back. An idle cluster saves that
--- time only while something is due to expire (src/node/apply/machine_timers.c), such as this
--- lease.
function Record:preserve_cluster_time()
  self.clock_lease = repeat_request(self, function()
    return lease.grant(CLOCK_LEASE_MS)
  end)
end

function Record:__close()
  if self.clock_lease then
    self.clock_lease:__close()
  end
end

--- Returns the record of a timer with this name. Declare it with <close> in the timer's task.
---@param work timer.Work
---@return timer.Record
return function(name, fn, work)
  return setmetatable({
    name = name,
    key = ("mk.timer/%s/%s"):format(core.info().app, name),
    fn = fn,
    holder = work.holder,
    work = work.title,
    task = core.current(),
  }, Record)
end
