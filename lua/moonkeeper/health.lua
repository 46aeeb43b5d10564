-- mk.health: problems that an application reports, directly or through a periodic check.
local core = require "moonkeeper.core"
local names = require "moonkeeper.names"
local task = require "moonkeeper.task"
local watch = require "moonkeeper.watch"

local INTERVAL_MS = 5000
local RECHECK_MS = 1000 -- check interval while a problem has after_ms set or the check result is unknown
local COALESCE_MS = 200 -- delay for coalescing a burst of changes into one check

local health = { report = core.health.report, clear = core.health.clear }

local Monitor = {}
Monitor.__index = Monitor
Monitor.__name = "monitor"

function Monitor:wake() self.changed:set() end

-- Replaces the reported problems. Returns true if any problem has after_ms set.
local function publish(self, problems)
  local now_ms, has_delay = core.now_ms(), false
  for key in pairs(self.since_ms) do
    if not problems[key] then
      self.since_ms[key] = nil
      health.clear(key)
    end
  end
  for key, problem in pairs(problems) do
    self.since_ms[key] = self.since_ms[key] or now_ms
    has_delay = has_delay or problem.after_ms ~= nil
    if now_ms - self.since_ms[key] >= (problem.after_ms or 0) then
      health.report(key, { severity = problem.severity, cause = problem.cause, remedy = problem.remedy })
    end
  end
  return has_delay
end

-- Each check runs in its own task, so that an error is logged and does not stop the monitor.
local function check_loop(self, check, interval_ms)
  while true do
    local wait_ms = interval_ms
    self.changed:clear()
    core.wait_task(core.spawn_named("health monitor", function()
      local problems = check()
      if not problems or publish(self, problems) then wait_ms = math.min(wait_ms, RECHECK_MS) end
    end))
    if self.changed:wait(wait_ms) then task.sleep(COALESCE_MS) end
  end
end

local function watch_loop(self, prefix)
  while true do
    pcall(function() -- The periodic check covers any changes that a failed watch misses.
      for _ in watch(prefix) do self:wake() end
    end)
    task.sleep(RECHECK_MS)
  end
end

-- Calls the check function periodically and replaces the reported problems with the problems that the
-- function returns.
function health.monitor(check, opts)
  if type(check) ~= "function" then error("monitor(check, opts): check must be a function", 2) end
  opts = opts or {}
  names.check_options(opts, { interval_ms = "number", prefix = "string" }, 2)
  if opts.interval_ms and opts.interval_ms <= 0 then error("interval_ms must be positive", 2) end
  local self = setmetatable({ changed = task.event(), since_ms = {} }, Monitor)
  core.spawn_shared(check_loop, self, check, opts.interval_ms or INTERVAL_MS)
  if opts.prefix then core.spawn_shared(watch_loop, self, opts.prefix) end
  return self
end

-- Returns { ready, has_leader, is_stale, problems }, or nil and an error.
function health.status() return core.request("health") end

return health
