-- The leader's scheduling loop for one job. Runs are recorded before they are started.
local mk = require "moonkeeper"
local plan = require "cron.plan"
local records = require "cron.records"
local run = require "cron.run"
local spans = require "cron.spans"

local POLL_MS = 10000 -- polling interval, to detect wall clock changes
local RETRY_MS = 1000
local DAY_MS = 24 * 3600 * 1000
local CLOCK_SETTLE_MS = 60000 -- delay before trusting a forward clock jump of more than a day
local BATCH = 50 -- slots recorded per command

local Job = {}
Job.__index = Job

local job = {}

-- Creates a job. `options` is an element of settings.jobs.
function job.new(lead, settings, options)
  return setmetatable({
    lead = lead, options = options, stop_ms = settings.stop_ms,
    records = records.new(lead, settings.prefix, options),
    schedule = mk.cron.parse(options.schedule, { tz = options.tz }), -- may be nil for a removed job
    requests = {}, -- { key, version } in arrival order
    wake = mk.task.event(), -- set when work arrives before the next slot
  }, Job)
end

function Job:request(key, version)
  table.insert(self.requests, { key = key, version = version })
  self.wake:set()
end

-- Removes a request that was handled locally or whose key was deleted.
function Job:remove_request(key)
  for i, request in ipairs(self.requests) do
    if request.key == key then return table.remove(self.requests, i) end
  end
end

function Job:clear_requests() self.requests = {} end

-- Records a decision for each slot that has become due.
function Job:decide(now_ms)
  local store, o = self.records, self.options
  local slots = plan.due(self.schedule, store.state.considered_ms, now_ms)
  if #slots == 0 then return end
  local decided, omitted, must_kill = plan.decide(o, slots, {
    ms = now_ms, considered_ms = store.state.considered_ms,
    is_running = self.running ~= nil, queued = #store:find "queued",
    is_known = function(slot_ms) return store:is_known(slot_ms) end,
  })
  if omitted > 0 then
    mk.log.warn("cron: missed slots exceed the history limit", { job = o.name, slots = omitted })
    store.state.counts.missed = (store.state.counts.missed or 0) + omitted
  end
  if must_kill then self.running:kill() end
  for first = 1, math.max(#decided, 1), BATCH do
    local last, changed = math.min(first + BATCH - 1, #decided), {}
    for i = first, last do
      local slot = decided[i]
      changed[#changed + 1] = store:add(slot.slot_ms, slot.state)
      if slot.state ~= "missed" then spans.add(store.state.processed, slot.after_ms, slot.slot_ms) end
    end
    store.state.considered_ms = last < #decided and decided[last].slot_ms or slots[#slots]
    store:commit(changed)
  end
end

-- Handles manual requests from `moonkeeper cron run`.
function Job:handle_requests(now_ms)
  while self.requests[1] do
    local request, store = self.requests[1], self.records
    local state, must_kill = plan.on_time(self.options, self.running ~= nil, #store:find "queued")
    if must_kill then self.running:kill() end
    store:commit({ store:add(now_ms, state, request) }, request)
    self:remove_request(request.key)
  end
end

-- Starts the first queued run whose retry delay has elapsed.
function Job:start(now_ms)
  for _, record in ipairs(self.records:find "queued") do
    local value = record.value
    if (record.due_ms or 0) <= mk.time.now_ms() then
      local attempt = value.attempt + 1
      record.value = { slot = value.slot, slot_ms = value.slot_ms, retry_after = value.retry_after,
        refunded = value.refunded,
        state = "running", attempt = attempt, node = mk.info().id, started_ms = now_ms }
      self.records:commit { record }
      self.running = run.start({ lead = self.lead, key = record.key, options = self.options,
        slot = value.slot, attempt = attempt, stop_ms = self.stop_ms }, self.wake)
      return
    end
  end
end

function Job:finish()
  for _, record in ipairs(self.records:find "running") do
    if record.key == self.running.key then
      self.records:complete(record, self.running.state, self.running.details)
      self.records:commit { record }
    end
  end
  self.running = nil
end

function Job:load()
  self.records:load(self.running and self.running.key)
  self.is_loaded = true
end

-- Returns true if the wall clock recently jumped forward by more than a day.
function Job:is_clock_suspect(now_ms)
  local steady_ms = mk.time.now_ms()
  local jump_ms = now_ms - steady_ms - (self.offset_ms or now_ms - steady_ms)
  self.offset_ms = now_ms - steady_ms
  if jump_ms > DAY_MS then
    mk.log.warn("cron: clock jumped forward by more than a day; pausing for one minute",
      { job = self.options.name, days = jump_ms // DAY_MS })
    self.suspect_until_ms = steady_ms + CLOCK_SETTLE_MS
  elseif jump_ms < -DAY_MS then
    self.suspect_until_ms = nil
  end
  return self.suspect_until_ms and steady_ms < self.suspect_until_ms
end

-- Performs all pending work and returns the delay until the next step.
function Job:step()
  if not self.is_loaded then self:load() end
  if self.running and self.running.state then self:finish() end
  local now_ms = mk.time.wall_ms()
  if self:is_clock_suspect(now_ms) then return POLL_MS end
  if now_ms < self.records.state.considered_ms then self.records:rewind(now_ms) end
  self:decide(now_ms)
  self:handle_requests(now_ms)
  now_ms = mk.time.wall_ms() -- Time has passed during the writes.
  if not self.running then self:start(now_ms) end
  local next_ms = self.schedule:next(self.records.state.considered_ms)
  local soonest = POLL_MS
  for _, record in ipairs(self.records:find "queued") do
    if not self.running then soonest = math.min(soonest, (record.due_ms or 0) - mk.time.now_ms()) end
  end
  return math.max(0, math.min(soonest, next_ms and next_ms - now_ms or POLL_MS))
end

-- Refunds the running attempt on a graceful leadership transfer. If the lease was lost instead, the
-- attempt still counts toward the retry limit, because the same node may remain leader.
function Job:refund_attempt()
  if self.lead:is_lost() then return end
  local record = self.running and not self.running.state and self.records:find("running")[1]
  if record and self.options.retries > 0 then
    self.records:complete(record, "interrupted", nil, true)
    self.records:commit { record }
  end
end

-- Runs the job until the leadership ends.
function Job:run_loop()
  mk.task.defer(function() self:refund_attempt() end)
  while true do
    self.wake:clear()
    local ok, wait_ms = pcall(self.step, self)
    if not ok then
      self.lead:check()
      mk.task.checkpoint() -- Raises an error if this task was canceled.
      mk.log.warn("cron: retrying after error", { job = self.options.name, err = tostring(wait_ms) })
      self.is_loaded, wait_ms = false, RETRY_MS
    end
    self.wake:wait(wait_ms)
  end
end

-- Marks the job as removed and skips its queued runs. The history is retained.
function Job:retire()
  self:load()
  local store = self.records
  local queue = store:find "queued"
  store.state.removed = true
  for i = 1, math.max(#queue, 1), BATCH do
    local changed = table.move(queue, i, i + BATCH - 1, 1, {})
    for _, record in ipairs(changed) do store:complete(record, "skipped") end
    store:commit(changed)
  end
end

return job
