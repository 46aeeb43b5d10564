-- The runs that share one lease, as the exclusive attempts of a queue do on each node.
--
-- A cleanup command runs when its lease ends, and the shared lease outlasts each run. A run
-- therefore takes its *own lease* when it defers its first command. The programs that it has
-- already started must end before that command too, so they get the process scope of the own lease
-- in advance, and are bound to it when it exists.
local by_task = require "moonkeeper.api.lease.by_task"
local cleanup_group = require "moonkeeper.api.lease.cleanup_group"
local core = require "moonkeeper.core"
local names = require "moonkeeper.util.names"

---@class shared.Run
---@field work mk.Task
---@field take_lease fun(cleanup_ms: integer): lease.Lease?, mk.Error? Returns the own lease.
---@field scope integer Process scope of the own lease.
---@field lease lease.Lease? The own lease, once it has been taken.
---@field processes exec.Process[] The programs that were running before then.
---@field cleanups cleanup_group.Group The commands of the own lease and of the run's locks.
local Run = {}
Run.__index = Run

local shared = {}

local runs = setmetatable({}, { __mode = "k" }) ---@type table<mk.Task, shared.Run>

--- Declares that a task is the work of a run.
---@param work mk.Task
---@param take_lease fun(cleanup_ms: integer): lease.Lease?, mk.Error?
---@return shared.Run
function shared.enter(work, take_lease)
  local run = {
    work = work,
    take_lease = take_lease,
    scope = core.process_scope(),
    processes = {},
    cleanups = cleanup_group.enter(work),
  }
  runs[work] = setmetatable(run, Run)
  return run
end

--- Returns the run to which a task belongs, or nil.
---@param task mk.Task? Default: the current task.
---@return shared.Run?
function shared.find(task)
  return next(runs) and core.lookup_inherited(runs, task)
end

--- Adds the run's scope to those of a program that is about to start.
---@param scopes integer[]
function Run:add_scope(scopes)
  if not names.is_one_of(self.scope, scopes) then
    table.insert(scopes, self.scope)
  end
end

--- Makes a program that has started end before the run's cleanup commands.
---@param process exec.Process
function Run:add_process(process)
  if not self.lease then
    local running = { process } -- The list is rebuilt to drop the programs that have exited.
    for _, other in ipairs(self.processes) do
      if not other.exited.is_set then
        table.insert(running, other)
      end
    end
    self.processes = running
  elseif not names.is_one_of(self.lease, process.leases) then
    table.insert(process.leases, self.lease)
    self.lease:bind_process(process)
  end
end

--- Puts the run under its own lease, which must have the run's scope.
---@param lease lease.Lease
function Run:set_lease(lease)
  self.lease = lease
  by_task[self.work] = lease
  for _, process in ipairs(self.processes) do
    self:add_process(process)
  end
  self.processes = {}
end

return shared
