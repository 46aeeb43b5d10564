-- mk.timer: a timer is a child of the nearest task that owns timers (src/script/core/role.c), or else
-- belongs to the app. It can therefore outlive the function that has created it.
local callback = require "moonkeeper.util.callback"
local core = require "moonkeeper.core"
local holds = require "moonkeeper.api.lease.holds"
local leases_by_task = require "moonkeeper.api.lease.by_task"
local names = require "moonkeeper.util.names"

local REPEATS <const> = true

local timer = {}

local Timer = {}
Timer.__index = Timer
Timer.__name = "timer"

-- mk.lock.with warns about a repeating timer that it has stopped before its first call.
local function watch_first_call(self)
  local lease = core.lookup_inherited(leases_by_task)
  self.unfired = lease and lease.unfired_timers
  if self.unfired then
    self.line = core.locate()
    self.unfired[self.line] = true
  end
end

local function stop_watching(self)
  if self.unfired then
    self.unfired[self.line] = nil
    self.unfired = nil
  end
end

function Timer:cancel()
  stop_watching(self)
  self.task:cancel("timer canceled")
end

Timer.__close = Timer.cancel

local function start(fn, repeats)
  local task = core.spawn_timer(fn, repeats)
  holds.add_timer(task)
  return setmetatable({ task = task }, Timer)
end

-- Calls fn periodically. Calls never overlap, and ticks missed during a slow call are skipped.
function timer.every(ms, fn)
  if type(ms) ~= "number" or ms <= 0 then
    error("every(ms, fn): ms must be a positive number, got " .. names.describe_number(ms), 2)
  end
  if type(fn) ~= "function" then
    error("every(ms, fn): fn must be a function", 2)
  end
  local self
  self = start(function()
    local tick_ms = core.now_ms()
    -- call() runs fn in a new task and waits for it. An error in fn is reported, and the timer continues.
    local call = callback.periodic("timer", fn)
    while true do
      local now_ms = core.now_ms()
      tick_ms = tick_ms + ms
      if tick_ms <= now_ms then
        -- With ms = 100, a tick due at 200 and a call that ended at 350, the next tick is at 400.
        local missed_ticks = (now_ms - tick_ms) // ms + 1
        tick_ms = tick_ms + missed_ticks * ms
      end
      core.sleep_until(tick_ms)
      stop_watching(self)
      call()
    end
  end, REPEATS)
  watch_first_call(self)
  return self
end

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
