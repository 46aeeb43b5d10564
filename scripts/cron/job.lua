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

-- Creates a job whose options are configured[name]. If that entry is nil, the job is treated as removed.
function job.new(lead, settings, name, configured)
  return setmetatable({
    lead = lead, settings = settings, name = name, configured = configured,
    wake = mk.task.event(), -- set when work arrives before the next slot
    unread = {}, -- kinds of keys that may have changed: "requests", "results" and "active"
    is_leased = false, -- whether the active key exists
    -- load() adds `options`, `schedule` and `records`. `err` is the error of the last step.
  }, Job)
end

-- Wakes the job. The optional `kind` argument specifies which kind of keys has changed.
function Job:notify(kind)
  if kind then self.unread[kind] = true end
  self.wake:set()
end

-- Records a decision for each slot that has become due.
function Job:decide(now_ms)
  local store, o = self.records, self.options
  local slots = plan.due(self.schedule, store.state.considered_ms, now_ms)
  if #slots == 0 then return end
  local decided, omitted, must_kill = plan.decide(o, slots, {
    ms = now_ms, considered_ms = store.state.considered_ms,
    is_running = store:running() ~= nil, queued = #store:find "queued",
    is_known = function(slot_ms) return store:is_known(slot_ms) end,
  })
  if omitted > 0 then
    mk.log.warn("cron: missed slots exceed the history limit", { job = o.name, slots = omitted })
    store.state.counts.missed = (store.state.counts.missed or 0) + omitted
  end
  if must_kill then store:request_kill() end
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
  local store = self.records
  self.unread.requests = nil
  for _, request in ipairs(assert(mk.kv.list(store.requests_prefix))) do
    if self.options then
      local state, must_kill = plan.on_time(self.options, store:running() ~= nil, #store:find "queued")
      if must_kill then store:request_kill() end
      store:commit({ store:add(now_ms, state, request) },
        { op = "delete", key = request.key, if_version = request.version })
    else
      mk.log.warn("cron: run requested for unknown job", { job = self.name })
      assert(mk.kv.delete(request.key, { fence = self.lead.token }))
    end
  end
end

-- Starts the first queued run that is due, unless an attempt still holds its lease. Returns the time
-- to wait for a retry, or POLL_MS.
function Job:start()
  local wait_ms = POLL_MS
  if self.is_leased then return wait_ms end
  for _, record in ipairs(self.records:find "queued") do
    wait_ms = math.min(wait_ms, (record.due_ms or 0) - mk.time.now_ms())
    if wait_ms <= 0 then
      self.is_leased = true
      run.start(self.records, record, self.settings.stop_ms)
      return POLL_MS
    end
  end
  return wait_ms
end

-- Records the results of attempts that have ended. An attempt stores its result before it releases its lease,
-- so the active key must be read first.
function Job:collect_results()
  local store = self.records
  self.unread.results, self.unread.active = nil, nil
  local holder, err = mk.kv.get(store.active_key)
  if holder == nil and err then error(err, 0) end
  self.is_leased = holder ~= nil
  for _, item in ipairs(assert(mk.kv.list(store.results_prefix))) do store:apply_result(item) end
  for _, record in ipairs(store:find "running") do
    if not holder or record.value.lease ~= holder then
      record.value.reason = ("%s crashed or was unreachable until the lease of the run expired")
        :format(record.value.node)
      store:complete(record, "interrupted")
      store:commit { record }
    end
  end
end

function Job:load()
  local options = self.configured[self.name]
  self.unread = { requests = true, results = true }
  self.options, self.schedule = options, options and mk.cron.parse(options.schedule, { tz = options.tz })
  self.records = records.load(self.lead, self.settings.prefix, self.name, options, self.schedule)
end

-- Skips the queued runs of a removed job.
function Job:skip_queue()
  local queue = self.records:find "queued"
  for i = 1, #queue, BATCH do
    local changed = table.move(queue, i, i + BATCH - 1, 1, {})
    for _, record in ipairs(changed) do
      record.skip_reason = "the job was removed"
      self.records:complete(record, "skipped")
    end
    self.records:commit(changed)
  end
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

-- Performs all pending work and returns the delay until the next step, or nil to wait for a change.
function Job:step()
  if self.err or not self.records or self.options ~= self.configured[self.name] then self:load() end
  if self.unread.results or self.unread.active then self:collect_results() end
  local now_ms = mk.time.wall_ms()
  if not self.options then
    self:handle_requests(now_ms)
    return self:skip_queue()
  end
  if self:is_clock_suspect(now_ms) then return POLL_MS end
  if now_ms < self.records.state.considered_ms then self.records:rewind(now_ms) end
  self:decide(now_ms)
  if self.unread.requests then self:handle_requests(now_ms) end
  local wait_ms = self:start()
  local next_ms = self.schedule:next(self.records.state.considered_ms)
  return math.max(0, math.min(wait_ms, next_ms and next_ms - mk.time.wall_ms() or POLL_MS))
end

-- Runs the job until the leadership ends.
function Job:run_loop()
  while true do
    self.wake:clear()
    local ok, wait_ms = pcall(self.step, self)
    self.err = not ok and tostring(wait_ms) or nil
    if not ok then
      mk.task.checkpoint() -- Raises an error if this task was canceled.
      mk.log.warn("cron: retrying after error", { job = self.name, err = self.err })
      wait_ms = RETRY_MS
    end
    self.wake:wait(wait_ms)
  end
end

return job
