-- The runner, on every node: runs what is assigned to its node. It writes only for an attempt that is still
-- the present one.
local mk = require "moonkeeper"
local attempt = require "tasks.attempt"
local kinds = require "tasks.kinds"
local plan = require "tasks.plan"
local tables = require "tasks.tables"

local AGAIN_MS = 500 -- after a command that failed
local me = mk.info().id

-- Stands in the tasks that run here: what another process of this node had, and did not give back when it was
-- stopped, has died with it. A script that is loaded anew is the same process.
local process = mk.saved or ("%x-%x"):format(mk.time.wall_ms(), math.random(1 << 31))
mk.on_reload(function() return process end)

local Runner = {}
Runner.__index = Runner

local runner = {}

-- Of the tasks in a book.
function runner.new(settings, book)
  return setmetatable({
    settings = settings, book = book,
    running = {}, -- by id: { number, job, over } of the attempt that is under way
    stopping = false,
  }, Runner)
end

local function is_mine(value, number)
  return value and value.node == me and value.attempt == number
    and (value.state == "assigned" or value.state == "running")
end

-- Change a task that this node has, in this attempt: the new value; nil if it has it no more, or stops.
function Runner:update(id, number, changes)
  while true do
    local value, version = self.book:fetch(id)
    local err = not value and version
    local written = value and value.attempt == number and value.state == changes.state -- before
    if written then -- unless a process before this one has begun it
      return (not changes.process or value.process == process) and value or nil
    end
    if not err and not is_mine(value, number) then return nil end
    if value then
      local new, why = self.book:write(id, tables.with(value, changes), version)
      if new then return new end
      err = why
    end
    if err.code == "shutdown" then return nil end
    if err.code ~= "conflict" then mk.task.sleep(AGAIN_MS) end
  end
end

-- An attempt that was not to come to its end: it does not count.
function Runner:give_back(id, number) self:update(id, number, { state = "queued", node = mk.null }) end

-- One that did not come to its end: it counts, if it had begun.
function Runner:lose(id, number, why)
  local task = self.book.by_id[id]
  if not task or task.value.state ~= "running" then return self:give_back(id, number) end
  self:update(id, number, plan.after(self.settings, task.value, { error = why, lost = true }, false))
end

-- The file in which a node that is stopped says so: without a majority it cannot give anything back.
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
  if err then self:lose(id, number, tostring(err)) end
end

-- What is to be done on this node now; nil: nothing.
function Runner:present_work(id)
  local task = self.book.by_id[id]
  if self.stopping or not task or task.flaw then return nil end
  return is_mine(task.value, task.value.attempt) and task.value or nil
end

-- The attempts on this node, one after the other, for as long as there are some.
function Runner:attend(id)
  local value = self:present_work(id)
  while value do
    local at_work = { number = value.attempt, over = mk.task.event() }
    self.running[id] = at_work
    -- It is over when all that it has begun has ended, and its lock is given back.
    local good, err = pcall(mk.task.scope, function()
      at_work.job = mk.task.spawn(function()
        if value.cancel or at_work.canceled or self.stopping then return end
        if value.state == "assigned" then
          return self:run(id, value.attempt, kinds.option(self.settings, value, "exclusive"))
        end
        local its = value.process
        if its and (its == process or its == mk.fs.read(self:stopped_file())) then
          return self:give_back(id, value.attempt)
        end
        self:lose(id, value.attempt, me .. " died while it ran")
      end)
    end)
    at_work.over:set()
    if not good and not at_work.canceled and not self.stopping then
      mk.task.checkpoint() -- raises if it was this task that was canceled
      mk.log.warn("tasks: trying again", { id = id, err = tostring(err) })
      mk.task.sleep(AGAIN_MS)
    end
    local now = self.book:fetch(id)
    if now and now.cancel then
      self:update(id, value.attempt, { state = "canceled", ended_ms = mk.time.wall_ms() })
    end
    value = self:present_work(id)
  end
  self.running[id] = nil
end

-- A task was heard of, or has changed.
function Runner:look_after(id)
  local value, at_work = self.book.by_id[id].value, self.running[id]
  if not at_work and self:present_work(id) then
    self.running[id] = {}
    mk.task.spawn(self.attend, self, id)
  elseif at_work and at_work.number and (value.cancel or not is_mine(value, at_work.number)) then
    at_work.canceled = true
    if at_work.job then at_work.job:cancel("the task was canceled, or moved to another node") end
  end
end

-- The node stops: no more is begun.
function Runner:close() self.stopping = true end

-- What runs is stopped, and somebody else's from now on.
function Runner:give_all_back()
  if next(self.running) then mk.fs.write(self:stopped_file(), process) end
  mk.task.map(tables.sorted_keys(self.running), 16, function(id)
    local at_work = self.running[id]
    if not at_work.number then return end
    if at_work.job then at_work.job:cancel("the node stops") end
    at_work.over:wait()
    self:give_back(id, at_work.number)
  end)
end

return runner
