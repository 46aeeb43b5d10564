-- Reports the problems of a queue, and what a drain must wait for. Every node derives them from the
-- replicated state. A kind is examined again only when it changes, has waiting runs, or at a long interval.
local cluster = require "moonkeeper.cluster"
local core = require "moonkeeper.core"
local health = require "moonkeeper.health"
local kv = require "moonkeeper.kv"
local names = require "moonkeeper.names"
local nodes = require "moonkeeper.job.nodes"
local Placement = require "moonkeeper.queue.placement"
local task = require "moonkeeper.task"

local INTERVAL_MS, SURVEY_MS, CALL_MS = 30000, 1000, 1000
local STARVED_MS, FAILING_MS = 10000, 3600000 -- times for which these problems are reported
local STARVED_ERROR_MS = 60000
local CLASSES_PER_CALL = 200

local Monitor = {}
Monitor.__index = Monitor

-- ---- runs that no node accepts -------------------------------------------------------------------

-- Returns the classes that this node does not accept. A node with a hung disk is online, but sees no runs.
local function refuse(queue, classes)
  local refused, status = core.array {}, classes[1] and health.status()
  for _, class in ipairs(classes) do
    if status and status.is_stale or not queue.runner:accepts(class) then
      refused[#refused + 1] = class
    end
  end
  return refused
end

-- Only a node itself knows whether it runs the app and has a kind in its settings, so the nodes are asked.
local function find_stranded(queue, classes)
  classes = refuse(queue, classes)
  for _, member in ipairs(cluster.members()) do
    -- A member may not have seen its own drain yet.
    if member.online and not member.is_self and not nodes.is_draining(member.id) then
      local rest = {}
      for first = 1, #classes, CLASSES_PER_CALL do
        local batch = table.move(classes, first, first + CLASSES_PER_CALL - 1, 1, {})
        batch = cluster.call(member.id, queue.topic, batch, CALL_MS) or batch
        table.move(batch, 1, #batch, #rest + 1, rest)
      end
      classes = rest
    end
  end
  return classes
end

local function list_ready(queue)
  local classes = {}
  for page in queue.store:pages("poll", { limit = CLASSES_PER_CALL, all = true }) do
    for _, class in ipairs(page.classes) do
      classes[#classes + 1] =
        { kind = class.kind, placement = class.placement, count = class.count }
    end
  end
  return classes
end

-- Updates `stranded`, which has the number of ready runs that no node accepts by kind.
local function survey(self)
  local ready, stranded = list_ready(self.queue), {}
  for _, class in ipairs(find_stranded(self.queue, ready)) do
    stranded[class.kind] = (stranded[class.kind] or 0) + class.count
  end
  for name in pairs(self.stranded) do
    self:notify(name)
  end
  for name, at_ms in pairs(self.deadlines) do
    if core.now_ms() >= at_ms then
      self:notify(name)
    end
  end
  for _, class in ipairs(ready) do
    self:notify(class.kind)
  end
  self.stranded = stranded
  task.sleep(SURVEY_MS)
  return (ready[1] or next(self.deadlines)) and 0
end

-- ---- problems ------------------------------------------------------------------------------------

-- Returns the members on which a kind has recently kept failing while it succeeded elsewhere.
local function list_failing(record, members)
  local failing = {}
  for _, member in ipairs(members) do
    local is_broken = Placement.is_broken(record, record.policy, member.id)
    if is_broken and core.cluster_time_ms() - record.failing[member.id].last_ms < FAILING_MS then
      failing[#failing + 1] = member.id
    end
  end
  return failing
end

-- A rejected submission leaves no trace in the state, so its condition is evaluated here.
local function is_full(record, thresholds, quota)
  if record.queued >= (record.policy.max_queued or math.huge) then
    return true
  end
  if record.queued < thresholds.queued then
    return false
  end
  return quota.used_bytes * 100 >= quota.limit_bytes * thresholds.percent
end

-- Returns a problem if only a missing secret keeps this node from running a kind.
local function check_secret(queue, name)
  local definition = queue.kinds.definitions[name]
  if not definition or not definition.missing_secret or queue.options.slots == 0 then
    return nil
  end
  if not Placement.allows(definition, nil, core.info().id) then
    return nil
  end
  return {
    remedy = "Provide the value and run moonkeeper apps reload, or exclude this node from the job",
    cause = ("%s cannot run on this node: %s"):format(
      queue.hooks.describe { kind = name },
      definition.missing_secret
    ),
  }
end

-- A serial kind has no record to examine if the leader's settings lack it.
local function check_published(queue, name)
  if queue.kinds.records[name] or not (queue.kinds.definitions[name] or {}).overlap then
    return nil
  end
  return {
    cause = queue.hooks.describe { kind = name } .. " is not being scheduled by the leader",
    remedy = "Check that all nodes run this application with the same jobs",
    after_ms = STARVED_MS,
  }
end

-- Release 0.4 moved these keys into the queue. Its backups can contain some that it had not moved yet.
local function check_old_keys(queue)
  for _, name in ipairs(queue.hooks.old_keys or {}) do
    local prefix = ("%s/%s/"):format(queue.name, name)
    if (kv.list(prefix, { limit = 1, keys_only = true, read = "local" }) or {})[1] then
      return {
        cause = ("the keys under %s have no effect since release 0.5"):format(prefix),
        remedy = "Repeat what they request with moonkeeper cron or moonkeeper tasks, and delete them",
      }
    end
  end
end

-- Returns the time that the ready or running work of a kind has left until `overdue_ms`.
local function time_left_ms(record, overdue_ms)
  local since_ms = record.oldest_ms or math.huge
  if record.running > 0 and record.busy_ms then
    since_ms = math.min(since_ms, math.max(record.busy_ms, record.succeeded_ms or 0))
  end
  return math.max(since_ms, record.ended_pause and record.ended_pause.until_ms or 0)
    + overdue_ms
    - core.wall_ms()
end

local function examine(self, name, members, quota)
  local queue, record = self.queue, self.queue.kinds.records[name]
  local overdue_ms = (queue.kinds.definitions[name] or {}).overdue_ms
  -- Time passes without a change of the record, so the survey has the kind examined at its deadline.
  local function is_overdue(left_ms)
    if left_ms > 0 and left_ms <= INTERVAL_MS then
      self.deadlines[name] = math.min(self.deadlines[name] or math.huge, core.now_ms() + left_ms)
      self.wake:set()
    end
    return left_ms <= 0 and not record.pause
  end
  self.deadlines[name] = nil
  return record
    and queue.hooks.examine {
      queue = queue.name,
      name = name,
      record = record,
      members = members,
      stranded = self.stranded[name],
      failing = list_failing(record, members),
      is_full = is_full(record, queue.kinds.full, quota),
      overdue_ms = overdue_ms,
      is_overdue = is_overdue,
      is_late = overdue_ms and is_overdue(time_left_ms(record, overdue_ms)),
    }
end

-- The state machine sees the quota only in commands, so an idle queue must send one to give up its history.
local function offer_history(queue, quota)
  local full = queue.kinds.full
  if not full or quota.used_bytes * 100 < quota.limit_bytes * full.percent then
    return
  end
  task.spawn(function()
    queue.store:propose("report", { results = {} })
  end)
end

local function examine_changed(self, quota)
  local queue, changed, members = self.queue, self.changed, cluster.members()
  self.changed = {}
  if core.now_ms() >= self.examine_all_ms then
    self.examine_all_ms = core.now_ms() + INTERVAL_MS
    for name in pairs(queue.kinds.records) do
      changed[name] = true
    end
    self.old_keys = check_old_keys(queue)
    offer_history(queue, quota)
  end
  for name in pairs(changed) do
    local problems = examine(self, name, members, quota)
      or { [name] = check_published(queue, name) }
    problems[("%s/%s/secret"):format(queue.name, name)] = check_secret(queue, name)
    self.problems[name] = next(problems) and problems or nil
    core.reset_budget()
  end
end

-- A lack of processes only delays runs, unless none has started for a long time.
local function check_processes(runner)
  if core.now_ms() - runner.starved_ms >= STARVED_MS then
    runner.starved_since_ms = nil
    return nil
  end
  local since_ms = runner.starved_since_ms
  local is_stalled = since_ms and runner.starved_ms - since_ms >= STARVED_ERROR_MS
  return {
    severity = is_stalled and "error" or "warning",
    after_ms = 0,
    cause = "runs cannot start on this node because it or the app has reached its limit on processes",
    remedy = "Reduce the number of processes of other apps, or the number of this app's simultaneous runs",
  }
end

local function check(self)
  local queue, all = self.queue, {}
  local prefix = queue.name .. "/"
  local quota = queue.kinds.is_synced and core.status().leader_id and core.request "quota"
  if not quota then
    return nil
  end
  examine_changed(self, quota)
  for _, problems in pairs(self.problems) do
    for key, problem in pairs(problems) do
      all[key] = problem
    end
  end
  all["(keys)"] = self.old_keys
  all[prefix .. "(processes)"] = check_processes(queue.runner)
  return all
end

--- Schedules the examination of one kind or, without a name, of all kinds.
function Monitor:notify(name)
  if name then
    self.changed[name] = true
  else
    self.examine_all_ms, self.dependents = 0, nil
  end
  self.health:wake()
end

-- ---- drain ---------------------------------------------------------------------------------------

-- Returns a sentence for each kind that needs this node. A serial kind has a schedule, so it needs a node
-- even while it has no run.
local function list_dependents(queue)
  local classes, own, counts, reasons = list_ready(queue), {}, {}, {}
  for name, record in pairs(queue.kinds.records) do
    if record.policy.overlap and not record.pause then
      classes[#classes + 1] = { kind = name, count = 0 }
    end
  end
  for _, class in ipairs(classes) do
    if queue.runner:allows(class) then
      own[#own + 1] = class
    end
  end
  for _, class in ipairs(find_stranded(queue, own)) do
    counts[class.kind] = true
  end
  for i, name in ipairs(names.sorted_keys(counts)) do
    reasons[i] = queue.hooks.describe { kind = name } .. " has no other eligible node"
  end
  return reasons
end

local function list_drain_reasons(self)
  local queue, runner, reasons = self.queue, self.queue.runner, {}
  if not runner.version then
    return { ("the queue %s is being read"):format(queue.name) }
  end
  -- This can yield, so it comes first. A change to any node in the meantime discards the result.
  while not self.dependents or core.now_ms() >= self.dependents.until_ms do
    local entry = { until_ms = 0 }
    self.dependents = entry
    entry.reasons = list_dependents(queue)
    entry.until_ms = core.now_ms() + SURVEY_MS
  end
  for _, attempt in pairs(runner.attempts) do
    reasons[#reasons + 1] = queue.hooks.describe(attempt.run) .. " is running"
  end
  table.sort(reasons)
  if runner.results[1] or runner.void then
    reasons[#reasons + 1] = "the results of runs are being recorded"
  end
  return table.move(self.dependents.reasons, 1, #self.dependents.reasons, #reasons + 1, reasons)
end

function Monitor.new(queue)
  local self = setmetatable({
    queue = queue,
    wake = queue.store:listen(),
    examine_all_ms = 0,
    changed = {},
    problems = {},
    stranded = {},
    deadlines = {}, -- by kind
  }, Monitor)
  cluster.handle(queue.topic, function(classes)
    return refuse(queue, classes)
  end)
  self.health = health.monitor(function()
    return check(self)
  end, { interval_ms = INTERVAL_MS })
  nodes.on_drain(function()
    return list_drain_reasons(self)
  end)
  return self
end

function Monitor:run()
  self.queue.store:loop(self.wake, survey, self)
end

return Monitor
