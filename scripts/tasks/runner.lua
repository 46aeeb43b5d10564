-- The runner executes the tasks assigned to this node. It updates a task only while its attempt is
-- still the current one.
local mk = require "moonkeeper"
local attempt = require "tasks.attempt"
local kinds = require "tasks.kinds"
local plan = require "tasks.plan"
local tables = require "tasks.tables"

local RETRY_MS = 500
local me = mk.info().id

-- Process identifier stored in running tasks and preserved across reloads. A running task with a
-- different identifier was interrupted by a restart of this node.
local process = mk.saved or ("%x-%x"):format(mk.time.wall_ms(), math.random(1 << 31))
mk.on_reload(function() return process end)

local Runner = {}
Runner.__index = Runner

local runner = {}

function runner.new(settings, store)
  return setmetatable({
    settings = settings, store = store,
    running = {}, -- current attempt by task ID: { number, job, finished }
    stopping = false,
  }, Runner)
end

local function is_assigned_here(value, number)
  return value and value.node == me and value.attempt == number
    and (value.state == "assigned" or value.state == "running")
end

-- Updates a task for the given attempt. Returns the new value, or nil if the attempt is no longer
-- assigned to this node or the node is shutting down.
function Runner:update(id, number, changes)
  while true do
    local value, version = self.store:fetch(id)
    local err = not value and version
    local written = value and value.attempt == number and value.state == changes.state
    if written then -- An earlier write succeeded, possibly from a previous process.
      return (not changes.process or value.process == process) and value or nil
    end
    if not err and not is_assigned_here(value, number) then return nil end
    if value then
      local new, reason = self.store:write(id, tables.with(value, changes), version)
      if new then return new end
      err = reason
    end
    if err.code == "shutdown" then return nil end
    if err.code ~= "conflict" then mk.task.sleep(RETRY_MS) end
  end
end

-- Requeues a task without counting a failure.
function Runner:requeue(id, number) self:update(id, number, { state = "queued", node = mk.null }) end

-- Records an interrupted attempt. It counts as a failure only if it had started.
function Runner:record_loss(id, number, reason)
  local task = self.store.by_id[id]
  if not task or task.value.state ~= "running" then return self:requeue(id, number) end
  self:update(id, number,
    plan.after_attempt(self.settings, task.value, { error = reason, lost = true }, false))
end

-- Returns the path of the file that records a clean shutdown. The file is needed because a node
-- cannot requeue its tasks if there is no quorum when it shuts down.
function Runner:stopped_file() return self.settings.prefix:gsub("[^%w_-]", "_") .. "/stopped" end

function Runner:run_once(id, number)
  local value = self:update(id, number,
    { state = "running", process = process, started_ms = mk.time.wall_ms() })
  if not value or value.state ~= "running" or value.cancel then return end
  self:update(id, number, attempt.run(self.settings, id, value))
end

function Runner:run(id, number, exclusive)
  if not exclusive then return self:run_once(id, number) end
  local lock = self.settings.prefix .. "/" .. id
  local _, err = mk.lock.with(lock, { ttl_ms = self.settings.lock_ms }, function()
    self:run_once(id, number)
  end)
  if err and err.code == "shutdown" then mk.task.event():wait() end -- Canceled by requeue_all().
  if err then self:record_loss(id, number, tostring(err)) end
end

-- Returns the task if this node should work on it, or nil.
function Runner:assigned_task(id)
  local task = self.store.by_id[id]
  if self.stopping or not task or task.invalid then return nil end
  return is_assigned_here(task.value, task.value.attempt) and task.value or nil
end

-- Runs successive attempts of a task while it is assigned to this node.
function Runner:run_attempts(id)
  local value = self:assigned_task(id)
  while value do
    local active = { number = value.attempt, finished = mk.task.event() }
    self.running[id] = active
    -- The scope waits until all child tasks have finished and the lock is released.
    local ok, err = pcall(mk.task.scope, function()
      active.job = mk.task.spawn(function()
        if value.cancel or active.canceled or self.stopping then return end
        if value.state == "assigned" then
          return self:run(id, value.attempt, kinds.option(self.settings, value, "exclusive"))
        end
        local owner = value.process
        if owner and (owner == process or owner == mk.fs.read(self:stopped_file())) then
          return self:requeue(id, value.attempt)
        end
        self:record_loss(id, value.attempt, me .. " crashed while running the task")
      end)
    end)
    active.finished:set()
    if not ok and not active.canceled and not self.stopping then
      mk.task.checkpoint() -- Raises an error if the runner itself was canceled.
      mk.log.warn("tasks: retrying after error", { id = id, err = tostring(err) })
      mk.task.sleep(RETRY_MS)
    end
    local current = self.store:fetch(id)
    if current and current.cancel then
      self:update(id, value.attempt, { state = "canceled", ended_ms = mk.time.wall_ms() })
    end
    value = self:assigned_task(id)
  end
  self.running[id] = nil
end

-- Starts or cancels the local attempt after a task record changes.
function Runner:on_change(id)
  local value, active = self.store.by_id[id].value, self.running[id]
  if not active and self:assigned_task(id) then
    self.running[id] = {}
    mk.task.spawn(self.run_attempts, self, id)
  elseif active and active.number and (value.cancel or not is_assigned_here(value, active.number)) then
    active.canceled = true
    if active.job then active.job:cancel("task canceled or moved to another node") end
  end
end

-- Prevents new attempts from starting.
function Runner:close() self.stopping = true end

-- Stops and requeues all running tasks.
function Runner:requeue_all()
  if next(self.running) then mk.fs.write(self:stopped_file(), process) end
  mk.task.map(tables.sorted_keys(self.running), 16, function(id)
    local active = self.running[id]
    if not active.number then return end
    if active.job then active.job:cancel("node is shutting down") end
    active.finished:wait()
    self:requeue(id, active.number)
  end)
end

return runner
