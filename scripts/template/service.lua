-- The task of a *service*: a group of templates whose files are installed and reloaded together. A
-- `spec` is the settings of one template. The task calls update.run() whenever the input may have
-- changed; watches and hooks only wake it. A failed update is repeated with a backoff. A failure, a
-- hang or a wait is reported once it has lasted 10 s.
--
-- With the setting `serial`, only the host that has the turn (template.turn) installs new files. A
-- host whose reload fails keeps the turn, so that the bad files reach no other host.
--
-- The state of a service is the outcome of its last update, and any of the last three can follow
-- any other:
--
--   starting   No update has finished yet.
--   current    The files are up to date, and the service uses them unless it is stopped.
--   waiting    Another host keeps the turn.
--   failing    The update has failed on this host.
local mk = require "moonkeeper"
local failure = require "template.failure"
local files = require "template.files"
local settings = require "template.settings"
local turn = require "template.turn"
local update = require "template.update"
local view = require "template.view"

local job = mk.unstable.job

local VERIFY_MS = 60000 -- Nothing announces an edit of a file, or a new address of a member.
local REPAIR_MS = 10000 -- longest pause of a service that is not current
local REWATCH_MS = 500
local TOPIC_DIGITS = 32 -- length of the hash in the topic of claim()
-- A retrier can track failures by key, but a service has only one kind of call.
local NO_KEY <const> = false

local WAIT_REMEDY = "Resolve the failure on that node; if only that host is at fault, drain it"

---@class template.Service
---@field definition template.Definition
---@field state "starting"|"current"|"waiting"|"failing"
---@field reason string? Why the service is waiting or failing.
---@field remedy string? The remedy for its last failure.
---@field report_ms integer? When the lack of a successful update becomes a problem.
---@field progress template.Progress
---@field changed mk.TaskEvent
---@field claims table<string, mk.Handler> By destination; see claim().
---@field withdrawals function[] For each template, a function that undoes declare().
---@field task mk.Task

local service = {}

-- ---- updating -----------------------------------------------------------------------------------

-- Locks a destination on this host, because two apps would keep overwriting each other's file.
-- Returns the lock, or raises an error. A message topic has only one handler on each node, so the
-- handler of a topic that is derived from the path serves as the lock. It replies with its owner's
-- name.
local function claim(spec)
  local digest = mk.hex.encode(mk.crypto.hash("sha256", files.path(spec)))
  local topic = "template." .. digest:sub(1, TOPIC_DIGITS)
  local is_free, handler = pcall(mk.cluster.handle, topic, function()
    return mk.info().app
  end)
  if not is_free then
    local other = mk.cluster.call(mk.info().id, topic) or "(unknown)"
    error(
      ("the app %s manages the same file; remove it there first, or change destination"):format(
        other
      ),
      0
    )
  end
  return handler
end

---@param self template.Service
local function release_claim(self, spec)
  if self.claims[spec.destination] then
    self.claims[spec.destination]:remove()
    self.claims[spec.destination] = nil
  end
end

-- Updates the templates whose `nodes` and `labels` select this host. Returns the ID of the other
-- node that keeps the turn, if there is one.
---@param self template.Service
local function update_placed_templates(self)
  local _, err = mk.cluster.labels() -- waits until the labels are known
  failure.check_request("read the labels", err)
  local placed = {}
  for _, spec in ipairs(self.definition.templates) do
    if job.allows(settings.placement(spec)) then
      self.claims[spec.destination] = self.claims[spec.destination] or claim(spec)
      table.insert(placed, spec)
    else
      release_claim(self, spec)
    end
  end
  if #placed > 0 then
    return update.run(self.definition, placed, self.progress)
  end
end

-- Performs one update and sets the state. Raises an error unless the service is current afterward.
---@param self template.Service
local function attempt(self)
  self.changed:clear() -- A change during the update causes another one.
  self.progress.step = "reading"
  self.progress.queued_ms = 0
  -- The CPU limit may kill the task that renders, so the update has its own.
  local ok, result = mk.task.try(mk.task.scope, update_placed_templates, self)
  local previous_reason = self.reason
  self.progress.is_failing = not ok
  if not ok then
    self.state = "failing"
    self.reason = tostring(result) -- the error, as with pcall
    self.remedy = failure.get_remedy(result)
  elseif result then
    self.state = "waiting"
    local keeper_id = result
    self.reason = keeper_id .. " keeps the turn until its reload succeeds"
  else
    self.state = "current"
    self.reason = nil
    return
  end
  if self.reason ~= previous_reason then
    local destination = self.definition.templates[1].destination
    mk.log.warn("template: not updated", { destination = destination, reason = self.reason })
  end
  error(self.reason, 0)
end

-- Unlike mk.kv.follow, a watch needs no memory for the keys that exist.
---@param self template.Service
local function watch_prefix(self, prefix)
  local watch <close> = mk.kv.watch(prefix)
  if watch then
    repeat -- The first round covers the changes before the watch.
      self.changed:set()
    until not watch:next()
  end
end

-- Starts tasks that set self.changed whenever a key changes that a template reads, or that keeps
-- the turn.
---@param self template.Service
local function follow_inputs(self)
  local prefixes = {}
  for _, spec in ipairs(self.definition.templates) do
    if spec.serial then
      prefixes[turn.key(spec)] = true
    end
    for _, prefix in ipairs(view.list_prefixes(spec)) do
      prefixes[prefix] = true
    end
  end
  for _, prefix in ipairs(mk.unstable.sorted_keys(prefixes)) do
    mk.task.spawn(function()
      while true do
        watch_prefix(self, prefix)
        mk.task.sleep(REWATCH_MS)
      end
    end)
  end
end

-- Returns true after a change and the following `delay_ms`, which further changes do not prolong.
---@param self template.Service
local function wait_for_change(self, timeout_ms)
  if not self.changed:wait(timeout_ms) then
    return false
  end
  if self.state == "current" then
    mk.task.sleep(self.definition.delay_ms)
  else
    -- The service may be down meanwhile.
    mk.task.sleep(math.min(self.definition.delay_ms, REPAIR_MS))
  end
  return true
end

-- Returns when the next update is due: after a change, after a pause, or after VERIFY_MS. Until
-- then, repeats a failed update with a backoff.
---@param self template.Service
local function retry_until_due(self, retrier)
  while true do
    -- A failed reload imposes its own pause, which takes the place of the backoff.
    local pause_ms = update.measure_pause_ms(self.progress)
    if pause_ms > 0 then
      wait_for_change(self, math.min(pause_ms, REPAIR_MS))
      return
    end
    local retry_ms = retrier:retry() -- repeats attempt() if that is due; nil if no failure is left
    -- All services verify their files at the same time, so that they can share a survey.
    local has_changed = wait_for_change(self, retry_ms or VERIFY_MS - mk.time.now_ms() % VERIFY_MS)
    if has_changed or not retry_ms then
      return
    end
  end
end

---@param self template.Service
local function run(self)
  follow_inputs(self)
  -- retrier:call() runs attempt(self), and remembers a failure for retrier:retry(). The last
  -- argument here receives the time from which a problem should be reported, or nil after a
  -- success.
  local retrier <close> = mk.unstable.callback.retrier("template", attempt, function(report_ms)
    self.report_ms = report_ms
  end)
  while true do
    retrier:call(NO_KEY, self)
    retry_until_due(self, retrier)
  end
end

-- ---- reporting ----------------------------------------------------------------------------------

local SLOW_STEPS = {
  reading = "reading the files and the cluster's state has not finished",
  queued = "another update still has the turn",
  checking = "the check command has not finished",
  writing = "writing the files has not finished",
  reloading = "the reload has not finished",
}

---@param self template.Service
local function describe(self, reason)
  local templates = self.definition.templates
  if #templates == 1 then
    return ("cannot update %s: %s"):format(templates[1].destination, reason)
  end
  return ("cannot update %s and %d more: %s"):format(
    templates[1].destination,
    #templates - 1,
    reason
  )
end

--- Returns the service's problem for mk.health.monitor, or nil.
---@param self template.Service
function service.find_problem(self)
  if not self.report_ms or mk.time.now_ms() < self.report_ms then
    return nil
  end
  local cause = describe(self, self.reason or SLOW_STEPS[self.progress.step])
  if self.state == "failing" then
    return { severity = "error", cause = cause, remedy = self.remedy }
  elseif self.state == "waiting" then
    return { severity = "warning", cause = cause, remedy = WAIT_REMEDY }
  elseif self.progress.step == "queued" then
    return { severity = "warning", cause = cause, remedy = "Look for a slow reload on any node" }
  elseif mk.time.now_ms() >= self.report_ms + self.progress.queued_ms then
    -- The time that other hosts have taken does not count as a hang of this one.
    local remedy = "See what it waits for with moonkeeper apps tasks " .. mk.info().app
    return { severity = "error", cause = cause, remedy = remedy }
  end
  return nil
end

-- Adds a template to the work registry, which decides the trial period of a newly deployed version.
-- A version is accepted once its files are current, and rejected if one is failing at the end of
-- the trial.
---@param self template.Service
local function declare(self, spec)
  return job.declare {
    id = "template" .. spec.destination,
    title = "the template for " .. spec.destination,
    placement = spec,
    -- Work that was already down under the previous version cannot fail the trial.
    is_down = function()
      return self.state == "failing" or self.state == "waiting"
    end,
    -- Called repeatedly during the trial. The first result is a reason to reject the version, and
    -- the second a reason to postpone the verdict. With neither, this template accepts it.
    judge = function(trial)
      if self.state == "failing" and trial.ended_ms then
        return describe(self, self.reason)
      elseif self.state ~= "current" then
        return nil, spec.destination .. " is not up to date yet"
      end
    end,
  }
end

-- ---- starting and stopping ----------------------------------------------------------------------

---@param definition template.Definition
---@return template.Service
function service.start(definition)
  local self = {
    definition = definition,
    state = "starting",
    progress = { step = "reading", queued_ms = 0 },
    changed = mk.task.event(),
    claims = {},
    withdrawals = {},
  }
  for i, spec in ipairs(definition.templates) do
    self.withdrawals[i] = declare(self, spec)
  end
  self.task = mk.task.spawn_daemon(run, self)
  return self
end

--- Stops the services concurrently, and waits until they have reverted any interrupted update.
---@param services template.Service[]
function service.stop_all(services)
  for _, self in ipairs(services) do
    self.task:cancel()
  end
  for _, self in ipairs(services) do
    self.task:wait()
    for i, spec in ipairs(self.definition.templates) do
      self.withdrawals[i]()
      release_claim(self, spec)
    end
  end
end

return service
