-- mk.timer: a timer is a child of the nearest task that owns timers (src/script/core/role.c), or
-- else belongs to the app. It can therefore outlive the function that has created it.
local callback = require "moonkeeper.util.callback"
local core = require "moonkeeper.core"
local fence = require "moonkeeper.api.lease.fence"
local holds = require "moonkeeper.api.lease.holds"
local leases_by_task = require "moonkeeper.api.lease.by_task"
local names = require "moonkeeper.util.names"

local REPEATS <const> = true
local NAME_BYTES_MAX = 128

local timer = {}

---@class timer.Timer
---@field task mk.Task
---@field is_canceled boolean?
---@field name string? Name of a durable timer.
---@field call mk.Task? The call of a durable timer whose outcome has yet to be stored.
---@field is_canceled_by_call boolean? True if that call has canceled the timer, and counts as made.
---@field is_canceled_after_call boolean? True if that call had succeeded when cancel() was called.
---@field line string? Line of the script that has created it, if it is listed in `unfired`.
---@field unfired table<string, true>? The `unfired_timers` of the enclosing lease, until the first call.
local Timer = {}
Timer.__index = Timer
Timer.__name = "timer"

-- Lists a repeating timer in the enclosing mk.lock.with, which warns if it stops the timer before
-- its first call.
local function mark_unfired(self)
  local lease = core.lookup_inherited(leases_by_task)
  self.unfired = lease and lease.unfired_timers
  if self.unfired then
    self.line = core.locate()
    self.unfired[self.line] = true
  end
end

local function clear_unfired(self)
  if self.unfired then
    self.unfired[self.line] = nil
    self.unfired = nil
  end
end

-- By name, the task of the last durable timer that was canceled before it had stored a call. The
-- next timer of that name must wait for that task.
local predecessors = setmetatable({}, { __mode = "v" })

-- Returns true in the call of a durable timer, except in the cleanup of an interrupted call.
local function is_in_call(self)
  local call = self.call
  return call and not core.is_canceled(call) and core.lookup_inherited { [call] = true }
end

-- Returns true if the call of a durable timer has succeeded. If the timer's task has been canceled,
-- the call may have returned after holder:release(), or have lost its own tasks.
local function has_call_succeeded(self)
  local call = self.call
  return call and call:is_done() and not core.failed(call) and not core.is_canceled(self.task)
end

function Timer:cancel()
  if self.is_canceled then
    return
  end
  clear_unfired(self)
  self.is_canceled = true
  if self.call then
    predecessors[self.name] = self.task
  end
  if is_in_call(self) then
    -- The timer's task has yet to store this call, and then ends by itself.
    self.is_canceled_by_call = true
    self.call:cancel("timer canceled")
  else
    self.is_canceled_after_call = has_call_succeeded(self)
    self.task:cancel("timer canceled")
  end
end

Timer.__close = Timer.cancel

local function start(fn, repeats)
  local task = core.spawn_timer(fn, repeats)
  holds.add_timer(task)
  return setmetatable({ task = task }, Timer)
end

-- ---- repeating timers ---------------------------------------------------------------------------

-- Calls call() at tick_ms, and then every ms milliseconds, until the timer is canceled.
local function run_ticks(self, tick_ms, ms, call)
  while not self.is_canceled do
    core.sleep_until(tick_ms)
    clear_unfired(self)
    call()
    local now_ms = core.now_ms()
    tick_ms = tick_ms + ms
    if tick_ms <= now_ms then
      -- With ms = 100, a tick due at 200 and a call that ended at 350, the next tick is at 400.
      local missed_ticks = (now_ms - tick_ms) // ms + 1
      tick_ms = tick_ms + missed_ticks * ms
    end
  end
end

-- Both kinds of timer run fn in a new task and wait for it. An error in fn is reported, and
-- fails the work that owns the timer. Without such work, the timer continues.
local function run_plain(self, ms, fn)
  run_ticks(self, core.now_ms() + ms, ms, callback.periodic("timer", fn))
end

-- Returns the public text of the error with which the call of a durable timer has failed, or nil.
local function describe_failure(call)
  local outcome = core.outcome(call)
  if outcome == "failed" then
    return core.health.describe_error(select(2, call:join()), call)
  elseif outcome == "canceled" and core.call_failed() then -- Any other cancellation is no failure.
    return "one of its tasks has failed"
  end
  return nil
end

-- A durable timer stores the start of its last successful call in the cluster, so that its schedule
-- continues on the next holder of the work; see timer/record.lua.
local function run_durable(self, ms, fn, work)
  if predecessors[self.name] then
    core.wait_task(predecessors[self.name])
  end
  local record <close> = require "moonkeeper.api.timer.record"(self.name, fn, work)
  record:preserve_cluster_time()
  local elapsed_ms = record:open()
  local due_ms = core.now_ms() + ms - elapsed_ms
  record:back_off(ms)
  local start_ms -- cluster time at which the call has begun
  -- A call can end the work, as a failed one normally does. That cancels this task.
  core.defer(function()
    local failure = self.call and describe_failure(self.call)
    if failure then
      record:store_failure(failure)
    elseif self.call and (self.is_canceled_by_call or self.is_canceled_after_call) then
      record:try_store(start_ms)
    end
  end)
  run_ticks(self, math.max(due_ms, core.now_ms()), ms, function()
    start_ms = core.cluster_time_ms()
    core.begin_call()
    local call = core.spawn_named("timer", callback.call, fn)
    self.call = call
    core.wait_task(call)
    local failure = describe_failure(call)
    if failure then
      self.call = nil
      record:store_failure(failure)
    elseif self.is_canceled_by_call or not core.failed(call) then
      record:store(start_ms) -- If the timer is canceled meanwhile, the deferred function writes.
    end
    self.call = nil
  end)
end

---@class timer.Work The leader-only work or singleton in which a durable timer runs.
---@field holder mk.Holder
---@field title string Its kind and name.

-- The latest timer of each name and work; see format_id().
local durable_timers = setmetatable({}, { __mode = "v" })

local function format_id(name, work)
  return work.title .. "\0" .. name
end

-- Returns the timer.Work in which a durable timer is being created, or raises an error.
local function check_durable(name)
  if type(name) ~= "string" or name == "" or #name > NAME_BYTES_MAX then
    error(("durable must be the timer's name, with 1 to %d bytes"):format(NAME_BYTES_MAX), 3)
  end
  local holder = fence.find_work()
  if not holder then
    error("cannot create a durable timer here; create it inside mk.while_leader or mk.singleton", 3)
  end
  local work = { holder = holder }
  if type(holder) == "table" then
    work.title = holder.singleton.title
  else
    work.title = "leader-only work " .. select(2, core.current_lead())
  end
  -- Two timers would overwrite each other's record, and the slower one might never be due. A timer
  -- of other work is only reported (timer/sharing.lua), because it may be here after a failover.
  local other = durable_timers[format_id(name, work)]
  if other and not other.is_canceled and not other.task:is_done() then
    error(("the app already has a durable timer named %q; choose another name"):format(name), 3)
  end
  return work
end

-- Calls fn periodically. Calls never overlap, and ticks missed during a slow call are skipped.
function timer.every(ms, fn, opts)
  if type(ms) ~= "number" or ms <= 0 then
    error("every(ms, fn): ms must be a positive number, got " .. names.describe_number(ms), 2)
  end
  if type(fn) ~= "function" then
    error("every(ms, fn): fn must be a function", 2)
  end
  names.check_options(opts, { durable = true }, 2)
  local name = opts and opts.durable
  local work = name and check_durable(name)
  local run = name and run_durable or run_plain
  local self -- The function reads this only when its task runs, which is after the assignment.
  self = start(function()
    run(self, ms, fn, work)
  end, REPEATS)
  if name then
    self.name = name
    durable_timers[format_id(name, work)] = self
  end
  mark_unfired(self)
  return self
end

-- ---- one-shot timers ----------------------------------------------------------------------------

-- Calls fn once after ms milliseconds.
function timer.after(ms, fn, opts)
  if type(ms) ~= "number" or ms < 0 then
    error("after(ms, fn): ms must be a non-negative number, got " .. names.describe_number(ms), 2)
  end
  if type(fn) ~= "function" then
    error("after(ms, fn): fn must be a function", 2)
  end
  names.refuse_options(opts, "after(ms, fn)", "only mk.timer.every can be durable", 2)
  return start(function()
    core.sleep(ms)
    core.wait_task(core.spawn_named("one-shot timer", callback.call, fn))
  end)
end

return timer
