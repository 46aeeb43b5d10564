-- Submits the due slots of each job, on the leader. The runs and the job's cursor change in one command,
-- which fails if another leader or a pause has come first. The cursor has these fields:
--
--   schedule, tz, revivals   what it applies to; see mk.Kind for the last one
--   deployed                 clock.stamp() of the moment at which that schedule was first seen
--   considered_ms, next_ms   time up to which slots have been decided, and the first slot after it
--   processed                spans whose slots must not be decided again, even after a clock step
--   pause_version            version of the last ended pause whose slots have been skipped
local mk = require "moonkeeper"
local clock = require "cron.clock"
local plan = require "cron.plan"
local spans = require "cron.spans"

local RETRY_MS = 1000
local POLL_MS = 10000 -- interval for checking the wall clock
local AHEAD_MS = 60000 -- A larger discrepancy of the clock is reported.
local SLOTS_MAX = 50 -- per command
local COMMANDS_MAX = 128 -- Thousands of jobs can be due at once, and would exhaust the pending requests.

local encode = mk.msgpack.encode

-- ---- one job -------------------------------------------------------------------------------------

-- Returns a copy of the stored cursor that applies to the job's current schedule.
local function load_cursor(record, options)
  local cursor = mk.msgpack.decode(encode(record.cursor or { processed = mk.array {} }))
  local is_same = cursor.schedule == options.schedule and cursor.tz == options.tz
  if not is_same or cursor.revivals ~= record.revivals then
    cursor.schedule, cursor.tz, cursor.revivals = options.schedule, options.tz, record.revivals
    cursor.deployed = clock.stamp() -- A new schedule does not apply retroactively.
    cursor.considered_ms = cursor.deployed.wall_ms
  end
  return cursor
end

local function is_before_deployment(cursor, now_ms)
  return cursor.deployed ~= nil and cursor.deployed.wall_ms > now_ms + AHEAD_MS
end

-- Moves the cursor after a step of the clock, but never to a time before the deployment. A cursor that
-- release 0.4 has imported can lack that time.
local function follow_clock(change, options, now_ms)
  local cursor, earliest_ms = change.cursor, math.mininteger
  if cursor.deployed then
    earliest_ms =
      clock.earliest_ms(cursor.deployed, now_ms, options.window_ms, cursor.processed[1] ~= nil)
  end
  local position_ms = math.max(now_ms, earliest_ms)
  if cursor.considered_ms - position_ms > AHEAD_MS then
    mk.log.warn("cron: clock moved backward; resuming from the current time", {
      job = options.name,
      clock = plan.format_slot(position_ms),
      before = plan.format_slot(cursor.considered_ms),
    })
  end
  -- Slots that were marked as missed while the clock was ahead may now be in the future.
  if position_ms < cursor.considered_ms then
    change.forget_after = plan.format_slot(position_ms)
  end
  cursor.considered_ms = math.max(math.min(cursor.considered_ms, position_ms), earliest_ms)
end

-- Returns the pause within which the due slots may have fallen, even if no leader has seen it, or nil.
local function find_pause(record, cursor)
  local ended = record.ended_pause
  if not record.pause and ended and ended.version ~= cursor.pause_version then
    return ended
  end
  return record.pause
end

local Job = {}
Job.__index = Job

function Job:commit(change, record)
  local scheduler = self.scheduler
  change.version, change.fence = record.cursor_version, scheduler.lead
  change.cursor.next_ms = self.schedule:next(change.cursor.considered_ms)
  scheduler.commands:send(true)
  local _ <close> = setmetatable({}, {
    __close = function()
      scheduler.commands:recv()
    end,
  })
  return assert(mk.unstable.queue.advance(scheduler.queue, self.name, change))
end

-- A job that forbids late runs waits for a node only as long as its window.
function Job:is_expired(options, stranded)
  if not stranded or options.missed ~= "skip" then
    self.stranded_ms = nil
    return nil
  end
  self.stranded_ms = self.stranded_ms or mk.time.now_ms()
  return mk.time.now_ms() - self.stranded_ms > options.window_ms or nil
end

-- Records a decision for each slot that has become due, and returns the cursor.
function Job:advance(options, record, stranded, now_ms)
  local cursor = load_cursor(record, options)
  local change, pause = { cursor = cursor, slots = {} }, find_pause(record, cursor)
  -- This is the remedy for a deployment by a clock that was ahead.
  if pause and is_before_deployment(cursor, now_ms) then
    cursor.deployed = clock.stamp()
  end
  follow_clock(change, options, now_ms)
  local due = plan.due(self.schedule, cursor.considered_ms, now_ms, options.history)
  if due.omitted > 0 then
    mk.log.warn(
      "cron: missed slots exceed the history limit",
      { job = self.name, slots = due.omitted, limit = options.history }
    )
    change.omitted =
      { [plan.is_paused(pause, due.after_ms) and "skipped" or "missed"] = due.omitted }
  end
  local now = { ms = now_ms, pause = pause, processed = cursor.processed }
  for _, slot in ipairs(plan.decide(options, due, now)) do
    if #change.slots == SLOTS_MAX then
      record, change = self:commit(change, record), { cursor = cursor, slots = {} }
    end
    change.slots[#change.slots + 1], cursor.considered_ms = slot, slot.slot_ms
    if slot.action ~= "miss" then
      spans.add(cursor.processed, slot.after_ms, slot.slot_ms)
    end
  end
  cursor.considered_ms = due.slots[#due.slots] or cursor.considered_ms
  cursor.pause_version = record.ended_pause and record.ended_pause.version
  local expires_ms = record.current and record.current.expires_ms
  change.expire = self:is_expired(options, stranded) and now_ms > (expires_ms or math.huge) or nil
  if change.expire or encode(cursor) ~= encode(record.cursor or false) then
    self:commit(change, record)
  end
  return cursor
end

-- Returns the delay until the next step, or nil.
function Job:step()
  local scheduler = self.scheduler
  local options = scheduler.configured[self.name]
  local record, stranded = mk.unstable.queue.kind(scheduler.queue, self.name)
  if not options or not record or record.is_removed then
    return nil
  end
  if not scheduler.clock:is_trusted() then
    return nil
  end
  if options ~= self.options then
    self.schedule, self.options = mk.cron.parse(options.schedule, { tz = options.tz }), options
  end
  local now_ms = mk.time.wall_ms()
  if mk.unstable.cluster.is_time_wrong(now_ms) then
    return RETRY_MS
  end
  local cursor = self:advance(options, record, stranded, now_ms)
  if is_before_deployment(cursor, mk.time.wall_ms()) then
    return AHEAD_MS
  end
  local wait_ms = (self.schedule:next(cursor.considered_ms) or math.huge) - mk.time.wall_ms()
  if options.missed == "skip" and record.queued > 0 then
    wait_ms = math.min(wait_ms, RETRY_MS)
  end
  return math.max(0, wait_ms)
end

function Job:run()
  while true do
    self.wake:clear()
    local ok, result = mk.task.try(self.step, self)
    if not ok and (type(result) == "string" or result.code ~= "conflict") then
      mk.log.warn("cron: retrying after error", { job = self.name, err = tostring(result) })
    end
    self.wake:wait(not ok and RETRY_MS or result)
  end
end

-- ---- all jobs ------------------------------------------------------------------------------------

local Scheduler = {}
Scheduler.__index = Scheduler

-- `configured` maps the names of the jobs to their current settings.
function Scheduler.new(queue, configured)
  return setmetatable(
    { queue = queue, configured = configured, jobs = {}, added = mk.task.event() },
    Scheduler
  )
end

-- Must be called when the settings or the record of a job have changed.
function Scheduler:notify(name)
  if self.jobs[name] then
    self.jobs[name].wake:set()
  else
    self.added:set()
  end
end

-- Runs until this node loses leadership.
function Scheduler:run(lead)
  self.lead, self.jobs, self.commands = lead, {}, mk.task.channel(COMMANDS_MAX)
  mk.task.defer(function()
    self.lead, self.jobs = nil, {}
  end)
  self.clock = clock.reader(function()
    for _, job in pairs(self.jobs) do
      job.wake:set()
    end
  end)
  mk.timer.every(POLL_MS, function()
    self.clock:detect_step()
  end)
  repeat
    self.added:clear()
    for name in pairs(self.configured) do
      if not self.jobs[name] then
        self.jobs[name] =
          setmetatable({ scheduler = self, name = name, wake = mk.task.event() }, Job)
        mk.task.spawn(Job.run, self.jobs[name])
      end
    end
  until not self.added:wait()
end

return Scheduler
