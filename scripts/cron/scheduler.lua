-- Manages the jobs on the leader. Applies configuration changes and routes key changes to each job.
local mk = require "moonkeeper"
local job = require "cron.job"

local Scheduler = {}
Scheduler.__index = Scheduler

-- Returns the job with this name, starting its loop if necessary.
function Scheduler:job(name)
  if not self.jobs[name] then
    local instance = job.new(self.lead, self.settings, name, self.configured)
    self.jobs[name] = instance
    self.lead:spawn(instance.run_loop, instance)
  end
  return self.jobs[name]
end

-- Notifies jobs of changes to the keys PREFIX/KIND/JOB[/...]. An event without a key means that
-- changes may have been missed.
function Scheduler:watch(kind)
  local prefix = ("%s/%s/"):format(self.settings.prefix, kind)
  for ev in mk.kv.watch(prefix, { initial = true }) do
    self.notices:send { name = ev.key and ev.key:match("[^/]*", #prefix + 1), kind = kind }
  end
end

-- Starts a scheduling loop for each job that is no longer configured but still has stored state to update.
function Scheduler:adopt_removed_jobs()
  for _, item in ipairs(assert(mk.kv.list(self.settings.prefix .. "/jobs/"))) do
    local state = item.value
    if type(state) == "table" and (not state.removed or state.running or state.queued ~= 0) then
      self:job(item.key:match "[^/]*$")
    end
  end
end

-- Tells the scheduler that a job was added, changed or removed. May be called from any task.
function Scheduler:reconfigure(name) self.notices:send { name = name } end

-- Returns a table that maps each job name to true if the job is being scheduled, or to its last error
-- otherwise.
function Scheduler:describe()
  local states = {}
  for name, instance in pairs(self.lead:valid() and not self.lead:is_lost() and self.jobs or {}) do
    states[name] = self.configured[name] and (instance.err or instance.records ~= nil)
  end
  return states
end

-- Runs until this node loses leadership or a watch fails.
function Scheduler:run()
  for name in pairs(self.configured) do self:job(name) end
  self:adopt_removed_jobs()
  for _, kind in ipairs { "requests", "results", "active" } do mk.task.spawn(self.watch, self, kind) end
  while true do
    local notice = self.notices:recv()
    for _, instance in pairs(notice.name and { self:job(notice.name) } or self.jobs) do
      instance:notify(notice.kind)
    end
  end
end

-- `configured` maps the names of the jobs to their current options.
local function new(lead, settings, configured)
  return setmetatable({ lead = lead, settings = settings, configured = configured, jobs = {},
    notices = mk.task.channel(math.maxinteger) }, Scheduler)
end

return { new = new }
