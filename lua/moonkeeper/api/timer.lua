-- mk.timer: a timer is a child of the nearest task that owns timers (src/script/core/role.c), or else
-- belongs to the app. It can therefore outlive the function that has created it.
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
---@field line string? Line of the script that has created it, if it is listed in `unfired`.
---@field unfired table<string, true>? The `unfired_timers` of the enclosing lease, until the first call.
local Timer = {}
Timer.__index = Timer
Timer.__name = "timer"

-- Lists a repeating timer in the enclosing mk.lock.with, which warns if it stops the timer before its first
-- call.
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

function Timer:cancel()
  clear_unfired(self)
  self.is_canceled = true
  self.task:cancel("timer canceled")
end

Timer.__close = Timer.cancel

local function start(fn, repeats)
  local task = core.spawn_timer(fn, repeats)
  holds.add_timer(task)
  return setmetatable({ task = task }, Timer)
end

-- ---- repeating timers ----------------------------------------------------------------------------

-- Calls call() at tick_ms, and then every ms milliseconds. Does not return.
local function run_ticks(self, tick_ms, ms, call)
  while true do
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

-- A durable timer stores the start of its last successful call in the cluster, so that its schedule continues
-- on the next holder of the work; see timer/record.lua.
local function run_durable(self, ms, fn, name, holder)
  local record <close> = require "moonkeeper.api.timer.record"(name, fn, holder)
  record:preserve_cluster_time()
  local elapsed_ms = record:open()
  local left_ms = math.max(0, ms - elapsed_ms)
  local call -- the task of the call whose outcome has yet to be stored
  local function store_failure()
    local outcome = call and core.outcome(call)
    if outcome == "failed" then
      record:store_failure(core.health.describe_error(select(2, call:join()), call))
    elseif outcome == "canceled" and core.call_failed() then -- Any other cancellation is no failure.
      record:store_failure "one of its tasks has failed"
    end
  end
  core.defer(store_failure) -- A failed call normally ends the work, which cancels this task.
  run_ticks(self, core.now_ms() + left_ms, ms, function()
    local start_ms = core.cluster_time_ms()
    core.begin_call()
    call = core.spawn_named("timer", callback.call, fn)
    core.wait_task(call)
    if core.failed(call) then
      store_failure()
    else
      record:store(start_ms)
    end
    call = nil
  end)
end

local durable_timers = setmetatable({}, { __mode = "v" }) -- the latest timer of each name

-- Returns the holder of the work in which a durable timer is being created, or raises an error.
local function check_durable(name)
  if type(name) ~= "string" or name == "" or #name > NAME_BYTES_MAX then
    error(("durable must be the timer's name, with 1 to %d bytes"):format(NAME_BYTES_MAX), 3)
  end
  local holder = fence.find_work()
  if not holder then
    error("cannot create a durable timer here; create it inside mk.while_leader or mk.singleton", 3)
  end
  -- Two timers would overwrite each other's record, and the slower one might never be due.
  local other = durable_timers[name]
  if other and not other.is_canceled and not other.task:is_done() then
    error(("the app already has a durable timer named %q; choose another name"):format(name), 3)
  end
  return holder
end

-- Calls fn periodically. Calls never overlap, and ticks missed during a slow call are skipped.
function timer.every(ms, fn, opts)
  if type(ms) ~= "number" or ms <= 0 then
    error("every(ms, fn): ms must be a positive number, got " .. names.describe_number(ms), 2)
  end
  if type(fn) ~= "function" then
    error("every(ms, fn): fn must be a function", 2)
  end
  -- Release 0.9 ignored a third argument, so an error could keep a deployed app from loading.
  local option_error = names.option_error(opts, { durable = true })
  if option_error then
    core.log("warn", "timer has an invalid option", { timer = core.locate(), err = option_error })
  end
  local name = type(opts) == "table" and opts.durable
  local holder = name and check_durable(name)
  local run = name and run_durable or run_plain
  local self -- The function reads this only when its task runs, which is after the assignment.
  self = start(function()
    run(self, ms, fn, name, holder)
  end, REPEATS)
  if name then
    durable_timers[name] = self
  end
  mark_unfired(self)
  return self
end

-- ---- one-shot timers -----------------------------------------------------------------------------

-- Calls fn once after ms milliseconds.
function timer.after(ms, fn)
  if type(ms) ~= "number" or ms < 0 then
    error("after(ms, fn): ms must be a non-negative number, got " .. names.describe_number(ms), 2)
  end
  if type(fn) ~= "function" then
    error("after(ms, fn): fn must be a function", 2)
  end
  return start(function()
    core.sleep(ms)
    core.wait_task(core.spawn_named("one-shot timer", callback.call, fn))
  end)
end

return timer
