-- mk.task: structured concurrency, events and channels.
local core = require "moonkeeper.core"

local task = {
  spawn = core.spawn_work,
  spawn_daemon = core.spawn_daemon_work,
  current = core.current,
  sleep = core.sleep,
  checkpoint = core.checkpoint,
  defer = core.defer,
}

-- Sleeps until the given wall-clock time.
function task.sleep_until(wall_ms)
  if type(wall_ms) ~= "number" then
    error("duration in ms must be a number, got " .. type(wall_ms), 2)
  end
  core.sleep(math.max(0, wall_ms - core.wall_ms()))
end

local function raise_if_canceled(ok, ...)
  if not ok then
    core.check()
  end
  return ok, ...
end

-- Like pcall, but propagates the cancellation of the current task.
function task.try(fn, ...)
  return raise_if_canceled(pcall(fn, ...))
end

-- Returns the results of a joined task, or propagates its error.
local function unwrap_results(child, ...)
  if core.failed(child) then
    error((select(2, ...)), 0)
  end
  return ...
end

-- Runs fn and waits for all tasks that it spawned. The first error cancels the remaining tasks and
-- is propagated.
function task.scope(fn, ...)
  local child = core.spawn_scope(function(...)
    core.defer(function() -- Other deferred functions may have spawned tasks.
      core.cancel_children("scope finished")
      local child_error = core.join_children()
      if child_error ~= nil then
        error(child_error, 0)
      end
    end)
    local results = table.pack(core.try(fn, ...))
    if not results[1] then
      core.cancel_children("scope failed")
    end
    local child_error = core.join_children()
    if child_error ~= nil then
      error(child_error, 0)
    end
    if not results[1] then
      error(results[2], 0)
    end
    return table.unpack(results, 2, results.n)
  end, ...)
  return unwrap_results(child, child:join())
end

local Run = {
  __close = function(run)
    run.finished = true
  end,
}

-- Runs fn for at most ms. Returns its results, or nil and a timeout error, and propagates its
-- errors. Child tasks are canceled and get a limited time to unwind before this function returns.
-- The results of fn are returned even if leftover processes had to be killed.
function task.with_timeout(ms, fn, ...)
  if type(ms) ~= "number" then
    error("duration in ms must be a number, got " .. type(ms), 2)
  end
  core.until_ms(ms) -- Validates ms before fn starts.
  local run = setmetatable({}, Run)
  local child = core.spawn_block(function(...)
    core.defer(function()
      core.cancel_children("with_timeout")
      core.join_children()
    end)
    local _ <close> = run
    run.results = table.pack(fn(...))
    return table.unpack(run.results, 1, run.results.n)
  end, ...)
  child:join(ms)
  if run.finished or child:is_done() then
    local results = table.pack(child:join())
    if run.results and core.was_killed(child) then
      core.log("warn", "killed leftover tasks or processes", { reason = tostring(results[2]) })
      return table.unpack(run.results, 1, run.results.n)
    end
    return unwrap_results(child, table.unpack(results, 1, results.n))
  end
  child:cancel("with_timeout")
  core.wait_task(child) -- Unlike join, wait_task allows errors raised during unwinding to be logged.
  return nil, core.error("timeout", "timed out after " .. ms .. " ms")
end

-- Calls fn(item, index) for each item, at most `limit` at a time, and returns the results in order.
-- If calls return nil and an error, a second table holds those errors. The first raised error cancels the
-- remaining calls and is propagated.
function task.map(list, limit, fn)
  if type(limit) ~= "number" or limit < 1 then
    error("map(list, limit, fn): limit must be at least 1", 2)
  end
  local results, errors, next_index, count = {}, {}, 1, #list
  local function worker()
    while next_index <= count do
      local index = next_index
      next_index = index + 1
      local result, err = fn(list[index], index)
      results[index] = result
      if result == nil then
        errors[index] = err
      end
    end
  end
  task.scope(function()
    for _ = 1, math.min(limit, count) do
      core.spawn(worker)
    end
  end)
  for index = 1, count do
    if errors[index] ~= nil then
      return results, errors[index], errors
    end
  end
  return results
end

-- ---- synchronization ----------------------------------------------------------------------------

-- Waiters are {task, ticket} entries in a circular list. A ticket identifies one wait, so a late
-- wakeup cannot affect the task's next wait. A task can be killed anywhere, so shared state is
-- modified only through core.call_atomic().
local function new_ring()
  local ring = {}
  ring.prev, ring.next = ring, ring
  return ring
end

local function unlink(waiter)
  if not waiter.next then
    return
  end
  waiter.prev.next = waiter.next
  waiter.next.prev = waiter.prev
  waiter.next = nil
end

local function link(ring, waiter, must_wait, subject)
  if not must_wait(subject) then
    return false
  end
  waiter.prev, waiter.next = ring.prev, ring
  ring.prev.next = waiter
  ring.prev = waiter
  return true
end

-- Returns true if the task was woken or did not need to wait, and false on timeout.
local function wait_in(ring, ms, must_wait, subject)
  core.until_ms(ms) -- Validates ms.
  local waiter = { task = core.current(), ticket = core.ticket() }
  if not core.call_atomic(link, ring, waiter, must_wait, subject) then
    return true
  end
  local reason = core.park(ms)
  if reason ~= "woken" then
    core.call_atomic(unlink, waiter)
    core.check()
  end
  return reason == "woken"
end

local function wake_first(ring)
  while ring.next ~= ring do
    local waiter = ring.next
    unlink(waiter)
    if core.wake(waiter.task, waiter.ticket) then
      return true
    end
  end
  return false
end

local function wake_one(ring)
  return core.call_atomic(wake_first, ring)
end

local Event = {}
Event.__index = Event
Event.__name = "event"

function Event:set()
  self.is_set = true
  while wake_one(self.waiters) do
  end
end

function Event:clear()
  self.is_set = false
end

local function is_unset(event)
  return not event.is_set
end

-- Returns true once the event is set, or false on timeout.
function Event:wait(ms)
  core.check()
  return self.is_set or wait_in(self.waiters, ms, is_unset, self)
end

-- Returns true once condition() is true, or false on timeout. The event is cleared before each evaluation, so
-- a change is not missed even if the condition yields.
function Event:wait_until(condition, ms)
  local until_ms = core.until_ms(ms)
  core.check()
  repeat
    self:clear()
    if condition() then
      return true
    end
    -- wait() ignores the time limit if the event was set while the condition yielded.
    local left_ms = until_ms and math.max(0, until_ms - core.now_ms())
  until not self:wait(left_ms) or left_ms == 0
  return false
end

function task.event()
  return setmetatable({ is_set = false, waiters = new_ring() }, Event)
end

local Channel = {}
Channel.__index = Channel
Channel.__name = "channel"

local function is_full(channel)
  return channel.count >= channel.capacity
end
local function is_empty(channel)
  return channel.count == 0
end

local function try_push(channel, value)
  if is_full(channel) then
    return false
  end
  channel.last = channel.last + 1
  channel.items[channel.last] = value
  channel.count = channel.count + 1
  return true
end

local function try_pop(channel)
  if is_empty(channel) then
    return nil
  end
  local value = channel.items[channel.first]
  channel.items[channel.first] = nil
  channel.first = channel.first + 1
  channel.count = channel.count - 1
  return value
end

-- Waits while the channel is full.
function Channel:send(value)
  if value == nil then
    error("cannot send nil", 2)
  end
  core.reset_budget()
  while not core.call_atomic(try_push, self, value) do
    wait_in(self.senders, nil, is_full, self)
  end
  wake_one(self.receivers)
end

-- Waits up to ms for a value. Returns the oldest value, or nil and a timeout error.
function Channel:recv(ms)
  local until_ms = core.until_ms(ms)
  core.reset_budget()
  local value = core.call_atomic(try_pop, self)
  while value == nil do
    local left = until_ms and math.max(0, until_ms - core.now_ms())
    local woken = wait_in(self.receivers, left, is_empty, self)
    value = core.call_atomic(try_pop, self)
    if value == nil and not woken then
      return nil, core.error("timeout", "timed out waiting for a value")
    end
  end
  wake_one(self.senders)
  return value
end

function task.channel(capacity)
  return setmetatable({
    capacity = math.max(1, capacity or 1),
    count = 0,
    first = 1,
    last = 0,
    items = {},
    senders = new_ring(),
    receivers = new_ring(),
  }, Channel)
end

return task
