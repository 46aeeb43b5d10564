-- Manages the jobs on the leader. Routes changes to each job, and holds what the jobs share.
local mk = require "moonkeeper"
local clock = require "cron.clock"
local controls = require "cron.controls"
local history = require "cron.history"
local job = require "cron.job"
local placement = require "cron.placement"

local KINDS = { "requests", "results", "active" } -- keys that others write: PREFIX/KIND/JOB[/...]
local POLL_MS = 10000 -- interval for checking the wall clock and the size of the history
local UPDATES_MAX = 128 -- jobs that read or write their records at the same time

local Scheduler = {}
Scheduler.__index = Scheduler

-- Returns the job with this name, starting its loop if necessary.
function Scheduler:job(name)
  if not self.jobs[name] then
    local instance = job.new(self, name)
    self.jobs[name] = instance
    self.lead:spawn(instance.run_loop, instance)
  end
  return self.jobs[name]
end

-- Wakes one job or, without a name, all jobs. `kind` tells which of its keys have changed. May be called from
-- any task.
function Scheduler:notify(name, kind) self.notices:send { name = name, kind = kind } end

function Scheduler:watch(kind, listed)
  local prefix = ("%s/%s/"):format(self.settings.prefix, kind)
  for ev in mk.kv.watch(prefix, { initial = true }) do
    if ev.type == "synced" then
      if listed then listed:set() else self:notify(nil, kind) end -- A gap can hide any deletion.
      listed = nil
    elseif ev.type == "set" or ev.type == "delete" and kind == "active" then
      self:notify(ev.key:match("[^/]*", #prefix + 1), kind)
    end
  end
end

-- A job reads its keys only when it is notified, so the watches must be complete before any job starts.
function Scheduler:start_watches()
  for _, kind in ipairs(KINDS) do
    local listed = mk.task.event()
    mk.task.spawn(self.watch, self, kind, listed)
    listed:wait()
  end
  controls.wait_synced()
end

-- A removed job may have runs to finish, and its records count toward the limit on their size.
function Scheduler:adopt_stored_jobs()
  for _, item in ipairs(assert(mk.kv.list(self.settings.prefix .. "/jobs/"))) do
    if type(item.value) == "table" then self:job(item.key:match "[^/]*$") end
  end
end

-- Jobs sleep until their next slot. This loop detects what should wake them earlier without any event.
function Scheduler:poll()
  while true do
    mk.task.sleep(POLL_MS)
    self.clock:detect_step()
    if self.budget.used_bytes > self.budget.limit_bytes then
      for _, instance in pairs(self.jobs) do
        if instance.history:is_over_budget() then instance:notify() end
      end
    end
  end
end

function Scheduler:is_active() return self.lead:valid() and not self.lead:is_lost() end

-- Runs until this node loses leadership or a watch fails.
function Scheduler:run()
  self:start_watches()
  for name in pairs(self.configured) do self:job(name) end
  self:adopt_stored_jobs()
  mk.task.spawn(self.poll, self)
  while true do
    local notice = self.notices:recv()
    for _, instance in pairs(notice.name and { self:job(notice.name) } or self.jobs) do
      instance:notify(notice.kind)
    end
  end
end

-- `configured` maps the names of the jobs to their current options.
local function new(lead, settings, configured)
  local self = setmetatable({
    lead = lead, settings = settings, configured = configured, jobs = {},
    notices = mk.task.channel(math.maxinteger),
    updates = mk.task.channel(UPDATES_MAX), -- has one element for each job that is updating its records
    placement = placement.new(settings.concurrency),
    budget = history.budget(settings.history_bytes),
    failing = {}, -- the reason why a job cannot make progress, by name
  }, Scheduler)
  self.clock = clock.reader(function()
    for _, instance in pairs(self.jobs) do instance:notify() end
  end)
  return self
end

return { new = new }
