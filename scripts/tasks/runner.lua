-- The runner executes the tasks assigned to this node. It changes a task only while its attempt is still the
-- current one.
local mk = require "moonkeeper"
local attempt = require "tasks.attempt"
local kinds = require "tasks.kinds"
local Placement = require "tasks.placement"
local plan = require "tasks.plan"
local record = require "tasks.record"
local tables = require "tasks.tables"
local unrecorded = require "moonkeeper.job.unrecorded"

local RETRY_MS = 500
local SLOT_WAIT_MS = 1000 -- time after which a task that was assigned in advance is returned to the queue
local RECORD_MS = 2000 -- time that a shutdown waits for the attempts to be recorded
local me = mk.info().id

---@class Run An attempt, from its assignment until its end is recorded.
---@field task Task? The latest known record, or nil if it was deleted.
---@field attempt integer
---@field process string? The node process that started or will start the attempt.
---@field job table? The coroutine that starts and executes the attempt.
---@field has_slot boolean?
---@field is_canceled boolean?
---@field is_executing boolean? True while the handler or program may be running.
---@field outcome Outcome?

local Runner = {}
Runner.__index = Runner

-- `offer` describes what this node can run; see record.offer.
function Runner.new(settings, view, store, offer)
  local free_slots = mk.task.channel(offer.slots)
  for _ = 1, offer.slots do free_slots:send(true) end
  return setmetatable({ settings = settings, view = view, store = store, offer = offer,
    free_slots = free_slots,
    runs = {}, -- by task ID
    progressed = mk.task.event(), -- set when a run stops executing or ends
    directory = settings.prefix:gsub("[^%w_-]", "_") .. "/",
  }, Runner)
end

-- Returns true if the task is active on this node, with the given attempt or any.
local function is_here(task, number)
  return task ~= nil and task.phase == "active" and task.value.node == me
    and task.value.attempt == (number or task.value.attempt)
end

-- ---- attempts of an earlier process --------------------------------------------------------------

-- Keeps the next process from taking the attempts for crashes, and from repeating those that have finished.
local function save_runs(self)
  local saved = {}
  for id, run in pairs(self.runs) do
    saved[id] = { attempt = run.attempt, process = run.process, outcome = run.outcome }
  end
  unrecorded.save(self.directory .. "unrecorded", saved)
end

-- Must be called before check().
function Runner:load()
  self.process = mk.job.process_id()
  self.saved = unrecorded.load(self.directory .. "unrecorded")
end

-- Returns the outcome of an attempt that is recorded as running, although this runner did not start it.
function Runner:inherited_outcome(task)
  local value, saved = task.value, self.saved[task.id]
  if saved and saved.attempt == value.attempt and saved.process == value.process then return saved.outcome end
  local was_reloaded = value.process == self.process
  if was_reloaded then return nil end
  return { error = me .. " crashed while running the task", lost = true }
end

-- ---- one attempt ---------------------------------------------------------------------------------

-- Applies the changes that decide(value) returns, if any, and updates run.task. Retries until the write
-- succeeds or the attempt is no longer the current one.
function Runner:update(run, decide)
  while is_here(run.task, run.attempt) do
    local id, changes = run.task.id, decide(run.task.value)
    if not changes then return end
    local task, err = self.store:write(run.task, changes)
    if task then
      run.task = task
      return
    end
    if err.code ~= "conflict" then mk.task.sleep(RETRY_MS) end
    task, err = self.store:read(id)
    if err then mk.task.sleep(RETRY_MS) else run.task = task end
    -- A write can succeed despite its error.
    if task and record.is_finished(task.value) and task.value.ended_ms == changes.ended_ms then
      self.store:report(id, task.value)
    end
  end
end

function Runner:fits(value)
  return Placement.fits(kinds.requirements(self.settings, value), me, self.offer)
end

-- The controller may have assigned the task before it learned of a change on this node.
function Runner:can_start(value)
  if value.cancel or self.is_closed or mk.job.is_draining() then return false end
  return self:fits(value)
end

-- Commits the start of the attempt and then executes it.
function Runner:execute(run)
  self:update(run, function(value)
    if value.state ~= "assigned" or not self:can_start(value) then return nil end
    return { state = "running", process = self.process, started_ms = mk.time.wall_ms(), refused_by = mk.null }
  end)
  local task = run.task
  if not is_here(task, run.attempt) or task.value.state ~= "running" or task.value.cancel then return end
  if task.value.process ~= self.process then -- The view was behind the log of an earlier process.
    run.process, run.outcome = task.value.process, self:inherited_outcome(task)
    return
  end
  run.is_executing = true
  run.outcome = attempt.run(self.settings, task, function() return self:can_start(task.value) end)
end

function Runner:execute_exclusively(run)
  local options = { ttl_ms = self.settings.lock_ms, stop_on_shutdown = false } -- finish() stops the attempt.
  local name = self.settings.prefix .. "/" .. run.task.id
  local _, err = mk.lock.with(name, options, function() self:execute(run) end)
  -- If all nodes shut down, the lock expires during finish_ms. That is not a failure of the task.
  if err and not run.outcome and not self.is_closed then
    run.outcome = { error = tostring(err), lost = true }
  end
end

-- Executes the attempt in a coroutine that cancel() can stop. Returns when everything that the attempt
-- started has ended and its lock is released.
function Runner:supervise(run)
  local execute = self.execute
  if kinds.option(self.settings, run.task.value, "exclusive") then execute = self.execute_exclusively end
  local ok, err = pcall(mk.task.scope, function()
    if not run.is_canceled then run.job = mk.task.spawn(execute, self, run) end
  end)
  run.is_executing = false
  self.progressed:set()
  if ok or run.is_canceled or run.outcome then return end
  mk.task.checkpoint() -- Raises an error if the runner itself was canceled.
  mk.log.warn("tasks: attempt aborted", { err = tostring(err) })
  run.outcome = { error = "the attempt was aborted; see the log of " .. me, lost = true }
  mk.task.sleep(RETRY_MS) -- An attempt that has not started is requeued without a delay.
end

local function cancel(run, reason)
  run.is_canceled = true
  if run.job then run.job:cancel(reason) end
end

local function free_slot(self, run)
  if not run.has_slot then return end
  run.has_slot = false
  self.free_slots:send(true)
end

function Runner:complete(id, run)
  local value = run.task.value
  if value.state == "assigned" and self:can_start(value) and self.free_slots:recv(SLOT_WAIT_MS) then
    run.has_slot = true
    self:supervise(run)
    free_slot(self, run) -- The next start is then committed together with this result.
  end
  local function conclude(latest)
    if latest.state == "assigned" and not self:fits(latest) then return plan.refuse(self.settings, latest) end
    return plan.conclude(self.settings, latest, run.outcome)
  end
  while true do
    local ok, err = pcall(self.update, self, run, conclude)
    if ok then break end
    mk.task.sleep(RETRY_MS) -- Raises an error if the runner was canceled.
    mk.log.warn("tasks: retrying after error", { id = id, err = tostring(err) })
  end
  self.runs[id] = nil
  self.progressed:set()
  -- The task may have been assigned to this node again. If the view is behind, a later change will tell.
  local task = self.view.active[id]
  if task and (not run.task or task.version >= run.task.version) then self:check(id) end
end

-- ---- interface -----------------------------------------------------------------------------------

-- Starts or cancels the local attempt after the view of a task has changed.
function Runner:check(id)
  local task, run = self.view.active[id], self.runs[id]
  if run then
    if not is_here(task, run.attempt) then
      cancel(run, "task deleted or moved to another node")
      -- The controller already counts the slot as free, so a task that waited for it would only be returned
      -- and assigned here again. A channel can yield, which this function must not do.
      if run.has_slot then mk.task.spawn(free_slot, self, run) end
    elseif task.value.cancel then
      cancel(run, "task canceled")
    end
  elseif is_here(task) then
    run = { task = task, attempt = task.value.attempt, process = self.process }
    if task.value.state == "running" then
      run.process, run.outcome = task.value.process, self:inherited_outcome(task)
    end
    self.runs[id] = run
    mk.task.spawn(self.complete, self, id, run)
  end
end

-- Cancels the attempts whose records were deleted while the view was incomplete.
function Runner:check_all()
  for id in pairs(self.runs) do self:check(id) end
end

-- Returns the IDs of the tasks whose attempts on this node have not been recorded as ended.
function Runner:task_ids() return tables.sorted_keys(self.runs) end

-- Prevents new attempts from starting.
function Runner:close() self.is_closed = true end

-- Lets the running attempts finish for finish_ms, and then stops and requeues the rest.
function Runner:finish()
  local function have_ended()
    for _, run in pairs(self.runs) do
      if run.is_executing then return false end
    end
    return true
  end
  local function are_recorded() return next(self.runs) == nil end
  self.progressed:wait_until(have_ended, self.settings.finish_ms)
  if are_recorded() then return end
  for _, run in pairs(self.runs) do cancel(run, "node is shutting down") end
  save_runs(self)
  self.progressed:wait_until(have_ended)
  self.progressed:wait_until(are_recorded, RECORD_MS)
end

-- Returns the time that finish() can take.
function Runner:finish_limit_ms()
  local stop_ms = self.settings.stop_ms
  for _, kind in pairs(self.settings.kinds) do stop_ms = math.max(stop_ms, kind.stop_ms or 0) end
  return self.settings.finish_ms + stop_ms + RECORD_MS
end

return Runner
