-- The leader's scheduling loop for one job. Runs are recorded before they are started.
local mk = require "moonkeeper"
local clock = require "cron.clock"
local controls = require "cron.controls"
local executor = require "cron.executor"
local history = require "cron.history"
local outcome = require "cron.outcome"
local placement = require "cron.placement"
local plan = require "cron.plan"
local records = require "cron.records"
local spans = require "cron.spans"

local RETRY_MS = 1000
local NO_NODE_MS = 10000 -- polling interval of a run that has no eligible node
local SAVED_RESULTS_MS = 3000
local RETURN_MS = 300000 -- time by which a node may start later than the others
local AHEAD_MS = 60000 -- A deployment that lies further in the future is reported.
local BATCH = 50 -- records written per command

local Job = {}
Job.__index = Job

local job = {}

-- Creates a job whose options are scheduler.configured[name]. If that entry is nil, the job has been removed.
function job.new(scheduler, name)
  return setmetatable({
    scheduler = scheduler, name = name, history = history.new(scheduler.budget),
    wake = mk.task.event(), -- set when work arrives before the next slot
    unread = {}, -- kinds of keys that may have changed: "requests", "results" and "active"
    is_leased = false, -- whether the active key exists
    refused_by = {}, -- nodes that have refused the attempt `offered` since all candidates were last tried
    -- load() adds `options`, `schedule` and `records`. `err` is the error of the last step. `refusal`
    -- explains why the last node refused the next attempt, and `stranded_ms` is the time since which no node
    -- has been available for it.
  }, Job)
end

-- Wakes the job. The optional `kind` argument specifies which kind of keys has changed.
function Job:notify(kind)
  if kind then self.unread[kind] = true end
  self.wake:set()
end

function Job:load()
  local scheduler = self.scheduler
  local options = scheduler.configured[self.name]
  local schedule = options and mk.cron.parse(options.schedule, { tz = options.tz })
  self.records = records.load { lead = scheduler.lead, prefix = scheduler.settings.prefix, name = self.name,
    options = options, previous_options = self.options, schedule = schedule, history = self.history }
  self.options, self.schedule = options, schedule
  -- The failed step may have consumed a notification, and the deletion of an active key leaves none.
  if self.err then self.unread.requests = true end
  if self.err or self.records:running() then self.unread.results = true end
end

-- ---- ending runs ---------------------------------------------------------------------------------

-- When the whole cluster starts, the nodes need a moment to deliver the results that they saved at shutdown.
function Job:lose_attempt(record)
  local wait_ms = SAVED_RESULTS_MS - clock.connected_ms()
  if wait_ms > 0 then
    self.is_leased = true
    mk.task.spawn(function()
      mk.task.sleep(wait_ms)
      self:notify "results"
    end)
    return
  end
  outcome.lose_attempt(self.records, record)
  self.records:commit { record }
end

function Job:note_refusal(node, reason)
  self.refused_by[node], self.refusal = true, ("%s cannot start it: %s"):format(node, reason)
end

-- Records the results of attempts that have ended. An attempt stores its result before it releases its lease,
-- so the active key must be read first.
function Job:collect_results()
  local store = self.records
  self.unread.results, self.unread.active = nil, nil
  local holder, err = mk.kv.get(store.active_key)
  if holder == nil and err then error(err, 0) end
  self.is_leased = holder ~= nil
  for _, item in ipairs(assert(mk.kv.list(store.results_prefix))) do
    local running = store:running()
    local node = running and running.value.node
    local record = outcome.apply_result(store, item.key:sub(#store.results_prefix + 1), item.value)
    -- A node that undoes its claim has refused the attempt after all.
    if node and not running.value.node then self:note_refusal(node, item.value.reason) end
    store:commit({ record }, { op = { op = "delete", key = item.key } })
  end
  for _, record in ipairs(store:find "running") do
    if not holder or record.value.lease ~= holder then self:lose_attempt(record) end
  end
end

-- Carries out `moonkeeper cron cancel`. A slot is never reused, so the command needs no acknowledgment.
function Job:apply_cancellation()
  local store = self.records
  local slot, user = controls.cancellation(self.name)
  local record = slot and store:find_open(slot)
  if not record or record.value.canceled_by then return end
  record.value.canceled_by = user
  if record.value.state == "running" then return store:request_kill() end
  outcome.drop(store, record, "canceled", "canceled by " .. user)
  store:commit { record }
end

-- Ends the queued runs for which should_drop(value) is true.
function Job:drop_queued(state, reason, should_drop)
  local store, changed = self.records, {}
  for _, record in ipairs(store:find "queued") do
    if should_drop(record.value) then
      outcome.drop(store, record, state, reason)
      changed[#changed + 1] = record
    end
    if #changed == BATCH then
      store:commit(changed)
      changed = {}
    end
  end
  if changed[1] then store:commit(changed) end
end

-- ---- adding runs ---------------------------------------------------------------------------------

local function is_scheduled(value) return not value.slot:find("+", 1, true) end

local function obeys_pause(value) return not value.ignores_pause end

-- Returns the `now` argument of the functions of cron.plan.
function Job:situation(now_ms)
  local store = self.records
  return {
    ms = now_ms, is_paused = store.state.paused_by ~= nil, is_running = store:running() ~= nil,
    queued = #store:find "queued", queued_max = self.history:queued_max(self.options.history),
    is_known = function(slot_ms) return store:is_known(slot_ms) end,
  }
end

function Job:add_run(slot_ms, state, request)
  local store = self.records
  local record = store:add(slot_ms, request)
  if request and store.state.paused_by then record.value.ignores_pause = true end
  if state == "queued" then return record end
  if store.state.paused_by and not request then
    outcome.skip_paused(store, record)
  else
    outcome.drop(store, record, state)
  end
  return record
end

-- Records a decision for each slot that has become due.
function Job:decide(now_ms)
  local store, now = self.records, self:situation(now_ms)
  local due = plan.due(self.schedule, store.state.considered_ms, now_ms, now.queued_max)
  local slots, omitted = due.slots, due.omitted
  if #slots == 0 then return end
  local decided, must_kill = plan.decide(self.options, due, now)
  if must_kill then store:request_kill() end
  if omitted > 0 then
    mk.log.warn("cron: missed slots exceed the history limit",
      { job = self.name, slots = omitted, limit = now.queued_max })
    store:count(now.is_paused and "skipped" or "missed", omitted)
  end
  for first = 1, math.max(#decided, 1), BATCH do
    local last, changed = math.min(first + BATCH - 1, #decided), {}
    for i = first, last do
      local slot = decided[i]
      changed[#changed + 1] = self:add_run(slot.slot_ms, slot.state)
      if slot.state ~= "missed" then spans.add(store.state.processed, slot.after_ms, slot.slot_ms) end
    end
    store.state.considered_ms = last < #decided and decided[last].slot_ms or slots[#slots]
    store:commit(changed)
  end
end

-- Begins a pause. A resume command that is new to the job ends a pause that no leader may have seen, so it
-- too begins a pause, which lasts for one decision.
function Job:begin_pause(version, user, now_ms)
  local state = self.records.state
  if version <= (math.tointeger(state.pause_version) or 0) then return end
  state.paused_by = controls.paused_by(self.name) or state.paused_by or user
  -- This is the remedy for a deployment by a clock that was ahead.
  if state.deployed and state.deployed.wall_ms > now_ms + AHEAD_MS then state.deployed = clock.stamp() end
end

-- Moves the scheduling position after a step of the clock, but never to a time before the deployment.
function Job:follow_clock(now_ms)
  local store = self.records
  local earliest_ms = store:earliest_ms(now_ms)
  local position_ms = math.max(now_ms, earliest_ms)
  if position_ms < store.state.considered_ms then store:rewind(position_ms) end
  if earliest_ms > store.state.considered_ms then
    store.state.considered_ms = earliest_ms
    store:commit {}
  end
end

-- Processes the slots that have become due. A slot that may have fallen within a pause does not run, so a
-- pause begins before the decision and ends after it.
function Job:advance(now_ms)
  local store, paused_by = self.records, controls.paused_by(self.name)
  local state, version, user = store.state, controls.last_pause_command(self.name)
  self:begin_pause(version, user, now_ms)
  self:follow_clock(now_ms)
  self:decide(now_ms)
  if state.paused_by then
    self:drop_queued("skipped", outcome.describe_pause(store), obeys_pause)
  end
  if state.paused_by == paused_by and (state.pause_version or 0) == version then return end
  state.paused_by, state.pause_version = paused_by, version
  store:commit {}
end

-- Handles manual requests from `moonkeeper cron run`.
function Job:handle_requests(now_ms)
  local store = self.records
  self.unread.requests = nil
  for _, request in ipairs(assert(mk.kv.list(store.requests_prefix))) do
    if self.options then
      local state, must_kill = plan.on_time(self.options, self:situation(now_ms))
      if must_kill then store:request_kill() end
      local record = self:add_run(now_ms, state, request)
      store:commit({ record }, { op = { op = "delete", key = request.key, if_version = request.version } })
      if record.value.requested_by then
        local message = ("%s requested a run of the job %s"):format(record.value.requested_by, self.name)
        mk.history.record("run_requested", message, { subject = self.name })
      end
    else
      mk.log.warn("cron: run requested for unknown job", { job = self.name })
      assert(mk.kv.delete(request.key, { fence = self.scheduler.lead.token }))
    end
  end
end

-- ---- starting runs -------------------------------------------------------------------------------

local function is_offline(node)
  for _, member in ipairs(mk.cluster.members()) do
    if member.id == node then return not member.online end
  end
  return false
end

-- Returns true if a retry should wait for the node of the lost attempt, which may have saved a success at a
-- shutdown of all nodes. In that case, this app has started after the attempt. The wait takes at most half
-- of the time until the next slot, so that the retry does not displace that slot.
function Job:awaits_result(value)
  if not value.lost_lease or value.lost_lease ~= value.lease then return false end
  local limit_ms = math.min(RETURN_MS, (self.records:next_slot() or math.huge) - mk.time.wall_ms())
  if clock.connected_ms() >= limit_ms or not is_offline(value.node) then return false end
  return clock.is_before_connection(math.tointeger(value.lease) or 0) -- The ID is the index of the grant.
end

-- Returns the first queued run that may start. Otherwise returns nil and the time until a retry is due.
function Job:next_run()
  local wait_ms = math.huge
  if self.is_leased then return nil, wait_ms end
  for _, record in ipairs(self.records:find "queued") do
    if self:awaits_result(record.value) then
      record.due_ms = math.max(record.due_ms or 0, mk.time.now_ms() + SAVED_RESULTS_MS)
      wait_ms = math.min(wait_ms, RETRY_MS)
    end
    wait_ms = math.min(wait_ms, (record.due_ms or 0) - mk.time.now_ms())
    if wait_ms <= 0 then return record end
  end
  return nil, wait_ms
end

-- Returns the delay until the nodes are tried again. A job that forbids late runs waits for a node only as
-- long as its window.
function Job:wait_for_node()
  local options = self.options
  self.scheduler.placement:occupy(self, nil)
  self.refused_by, self.stranded_ms = {}, self.stranded_ms or mk.time.now_ms()
  if options.missed ~= "skip" then return self.refusal and RETRY_MS or NO_NODE_MS end
  if mk.time.now_ms() - self.stranded_ms > options.window_ms then
    self:drop_queued("missed", nil, function(value)
      local is_late = mk.time.wall_ms() - value.slot_ms > options.window_ms
      return is_late and is_scheduled(value) and value.attempt == 0
    end)
  end
  return RETRY_MS
end

-- Starts the next attempt of a run if a node accepts it. Returns the delay until the next step.
function Job:start(record)
  local attempt = ("%s/%d"):format(record.id, record.value.attempt)
  if attempt ~= self.offered then self.offered, self.refused_by = attempt, {} end
  local eligible, candidates = placement.candidates(self.options), {}
  for _, id in ipairs(eligible) do
    if not self.refused_by[id] then candidates[#candidates + 1] = id end
  end
  if not eligible[1] then self.refusal = nil end -- cron.monitor reports that problem.
  if not candidates[1] then return self:wait_for_node() end
  local node = self.scheduler.placement:reserve(self, candidates)
  if not node then
    self.stranded_ms = nil
    return math.huge
  end
  local lease_id, refusal = executor.offer(node, self.name, record)
  if not lease_id then
    self:note_refusal(node, refusal)
    return 0
  end
  self.refusal, self.stranded_ms, self.is_leased = nil, nil, true
  self.records:claim(record, node, lease_id)
  return math.huge
end

-- ---- the loop ------------------------------------------------------------------------------------

-- Brings the records up to date.
function Job:update()
  if self.err or not self.records or self.options ~= self.scheduler.configured[self.name] then self:load() end
  if self.unread.results or self.unread.active then self:collect_results() end
  self:apply_cancellation()
  self.records:trim()
  if not self.options then
    if self.unread.requests then self:handle_requests() end
    self:drop_queued("skipped", "the job was removed", function() return true end)
  elseif self.scheduler.clock:is_trusted() then
    local now_ms = mk.time.wall_ms()
    self:advance(now_ms)
    if self.unread.requests then self:handle_requests(now_ms) end
  end
end

-- Thousands of jobs can wake at once. Without a limit, they would exhaust the node's pending requests.
function Job:update_in_turn()
  local updates = self.scheduler.updates
  updates:send(true)
  local ok, err = pcall(self.update, self)
  updates:recv()
  if not ok then error(err, 0) end
end

-- Gives up a slot that the job has received but has no use for.
function Job:stop_waiting()
  local running = self.records:running()
  self.scheduler.placement:occupy(self, running and running.value.node)
  self.refusal, self.stranded_ms = nil, nil
end

-- Performs all pending work and returns the delay until the next step, which may be infinite.
function Job:step()
  self:update_in_turn()
  if not self.options or not self.scheduler.clock:is_trusted() then
    self:stop_waiting()
    return math.huge
  end
  local record, wait_ms = self:next_run()
  if record then wait_ms = self:start(record) else self:stop_waiting() end
  if self:is_before_deployment() then wait_ms = math.min(wait_ms, AHEAD_MS) end
  local next_ms = self.records:next_slot() or math.huge
  return math.max(0, math.min(wait_ms, next_ms - mk.time.wall_ms()))
end

function Job:is_before_deployment()
  local deployed = self.options and self.records.state.deployed
  return deployed and deployed.wall_ms > mk.time.wall_ms() + AHEAD_MS
end

-- Returns the reason why the job cannot make progress, or nil.
function Job:describe_obstacle()
  if self.err or not self:is_before_deployment() then return self.err or self.refusal end
  local deployed = os.date("!%Y-%m-%d %H:%M UTC", self.records.state.deployed.wall_ms // 1000)
  return ("the clock shows a time before the job's deployment at %s; correct the clock or, if it was wrong "
    .. "then, pause and resume the job"):format(deployed)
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
    self.scheduler.failing[self.name] = self:describe_obstacle()
    self.wake:wait(wait_ms < math.huge and wait_ms or nil)
  end
end

return job
