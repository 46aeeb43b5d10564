-- mk.queue: replicated queues of programs and Lua functions. See queue/README.md for the design.
local add_routes = require "moonkeeper.queue.routes"
local config = require "moonkeeper.config"
local core = require "moonkeeper.core"
local fence = require "moonkeeper.fence"
local health = require "moonkeeper.health"
local job = require "moonkeeper.job"
local Kinds = require "moonkeeper.queue.kinds"
local Monitor = require "moonkeeper.queue.monitor"
local names = require "moonkeeper.names"
local nodes = require "moonkeeper.job.nodes"
local output = require "moonkeeper.queue.output"
local Recovery = require "moonkeeper.queue.recovery"
local reporting = require "moonkeeper.queue.reporting"
local Runner = require "moonkeeper.queue.runner"
local Store = require "moonkeeper.queue.store"
local task = require "moonkeeper.task"

local NO_KIND = "(none)"
local QUEUE_BYTES_MAX, KIND_BYTES_MAX = 100, 128
local START_MS = 10000 -- time for which a submission or a deployment waits for the app's queue to exist
local WAIT_MS = 5000 -- duration of one blocking query

local function with_settings(schema, shared)
  for name in shared:gmatch "%S+" do
    schema[name] = job.setting(name)
  end
  return schema
end

local OPTIONS = with_settings({
  slots = { type = "integer", min = 0, default = 4 },
  history = { type = "integer", min = 0, default = 1000 },
  tail_bytes = { type = "integer", min = 1, max = 4096, default = 4096 },
  output_bytes = job.setting "output_bytes",
}, "stop_ms finish_ms move_after_ms history_bytes failed_history failed_history_bytes")

-- The hooks change how the runs of a queue appear. reporting.lua has the defaults of the other hooks.
local HOOKS = {
  old_keys = { type = "table" }, -- names under QUEUE/ whose keys are reported as left over from release 0.4
  -- Returns how long a run of a kind waits, after a shutdown of all nodes, for a node that may have a result.
  patience_ms = { type = "function" },
}
for name, fn in pairs(reporting) do
  HOOKS[name] = { type = "function", default = fn }
end

local DEFINITION = job.fields(
  with_settings(
    {
      argv = { type = "table", min = 1, items = { type = "string" } },
      run = { type = "function" },
      overlap = { type = "string", one_of = { "skip", "queue", "kill" } },
      history = { type = "integer", min = 1 },
      details = { type = "table" },
    },
    "timeout_ms retries retry_ms retry_max_ms backoff requeue exclusive lease_ms leader priority "
      .. "concurrency max_queued overdue_ms missing_secret"
  )
)

local SUBMIT_OPTIONS = {
  delay_ms = "number",
  at_ms = "number",
  idempotency_key = "string",
  keep = "boolean",
  argv = "table",
  nodes = "table",
  labels = "table",
  exclusive = "boolean",
  retries = "number",
  timeout_ms = "number",
  fence = true,
}

local Queue = {}
Queue.__index = Queue
Queue.__name = "queue"

local function copy(t)
  local new = {}
  for name, value in pairs(t or {}) do
    new[name] = value
  end
  return new
end

-- Returns a copy with the defaults filled in.
local function validate(what, values, schema)
  values = copy(values)
  local err = config.validate(values, schema)
  if err then
    core.usage_error(("%s: %s"):format(what, (err:gsub("config: ", ""))))
  end
  return values
end

local function check_name(what, name, bytes_max)
  if type(name) == "string" and #name <= bytes_max and name:find "^%C+$" then
    return
  end
  core.usage_error(
    ("the name of a %s must have 1 to %d bytes and no control characters"):format(what, bytes_max)
  )
end

-- ---- running ---------------------------------------------------------------------------------------

-- A submission must work as soon as the deployment has succeeded.
local function delay_acceptance(self)
  if self.kinds.published.is_set and self.runner.version then
    return nil
  end
  self.accept_ms = self.accept_ms or core.now_ms() + START_MS
  if core.now_ms() < self.accept_ms then
    return ("the queue %s is starting"):format(self.name)
  end
end

local function start(self)
  if self.runner then
    return
  end
  add_routes(self, SUBMIT_OPTIONS)
  self.output = output.start(self)
  self.runner = Runner.new(self)
  self.monitor = Monitor.new(self)
  local function on_nodes_changed()
    self.runner:notify()
    self.monitor:notify()
    self.kinds.wake:set()
  end
  health.on_trial_end(function()
    return delay_acceptance(self)
  end)
  nodes.watch(on_nodes_changed)
  for _, event in ipairs { "leader_elected", "member_added", "member_removed" } do
    core.observe(event, on_nodes_changed, { name = self.topic })
  end
  for _, event in ipairs { "node_online", "node_offline" } do
    core.observe(event, function(ev)
      self.runner.placement.offline[ev.id] = event == "node_offline"
      on_nodes_changed()
    end, { name = self.topic, replay = true })
  end
  self:watch(function(name)
    self.monitor:notify(name)
  end)
  for _, part in ipairs { self.store, self.kinds, self.runner, self.monitor, Recovery.new(self) } do
    task.spawn(part.run, part)
  end
end

function Queue:configure(opts)
  self.options = validate("queue " .. self.name, opts, OPTIONS)
  if not self.runner then
    return
  end
  self.kinds.wake:set()
  self.runner:notify()
end

local function read_definition(kind, definition)
  if type(definition) == "function" then
    definition = { run = definition }
  end
  definition = validate("kind " .. kind, definition, DEFINITION)
  if kind ~= NO_KIND and (definition.run == nil) == (definition.argv == nil) then
    core.usage_error(("kind %s must have either run or argv"):format(kind))
  elseif definition.run and definition.user then
    core.usage_error(("kind %s: user requires argv"):format(kind))
  end
  definition.name, definition.policy = kind, Kinds.policy_of(definition)
  return definition
end

-- The kinds take effect together, because a kind that is missing for a moment would count as removed.
function Queue:define(kinds, definition)
  if type(kinds) ~= "table" then
    kinds = { [kinds or ""] = definition or false }
  end
  local definitions = {}
  for kind, given in pairs(kinds) do
    check_name("kind", kind, KIND_BYTES_MAX)
    definitions[kind] = given and read_definition(kind, given)
    core.reset_budget()
  end
  start(self)
  self.accept_ms = nil
  for kind, validated in pairs(definitions) do
    self.kinds:define(kind, validated or nil)
  end
  self.runner:notify()
end

-- ---- submitting ----------------------------------------------------------------------------------

function Queue:submit(kind, args, opts)
  names.check_options(opts, SUBMIT_OPTIONS, 2)
  local request = copy(opts)
  local proposal = fence.resolve { fence = request.fence }
  request.kind, request.args, request.fence = kind, args, nil
  request.key, request.idempotency_key = request.idempotency_key, nil
  local until_ms = core.now_ms() + START_MS
  local reply, err = self.store:propose("submit", request, proposal)
  -- The kinds of an app that has just started, or that has yet to reach the leader, may not be replicated.
  local definition = not core.runs_as_user() and self.kinds.definitions[kind]
  while err and err.code == "not_found" do
    if not definition or core.now_ms() >= until_ms then
      break
    end
    if request.policy then
      task.sleep(Store.RETRY_MS)
    end
    request.policy = definition.policy
    reply, err = self.store:propose("submit", request, proposal)
  end
  if not reply then
    return nil, err
  end
  return reply.id, nil, reply.is_duplicate
end

-- The permission `submit` suffices for a request that is limited to the user's own runs.
local function request_run(self, send, name, args, opts)
  local reply, err = send(self.store, name, args, opts)
  if not err or err.code ~= "denied" or args.owner then
    return reply, err
  end
  args.owner = core.request "whoami"
  return send(self.store, name, args, opts)
end

local function query_run(self, args, opts)
  return request_run(self, Store.query, "run", args, opts)
end

local function identify(id)
  if type(id) ~= "string" then
    core.usage_error("the ID of a run must be a string, got " .. type(id))
  end
  return { id = id }
end

local function find_run(self, args)
  local run, err = query_run(self, args)
  if err and err.code ~= "not_found" then
    return nil, err
  end
  return run
end

function Queue:get(id)
  return find_run(self, identify(id))
end

function Queue:find(kind, key)
  return find_run(self, { kind = kind, key = key })
end

function Queue:wait(id, ms)
  local until_ms, args = core.until_ms(ms) or math.huge, identify(id)
  args.finished = true
  local run, err = query_run(self, args)
  while not run or not run.id do
    if err and (err.code == "not_found" or err.code == "denied") then
      return nil, err
    end
    if err and Store.is_permanent(err) then
      return nil, err
    end
    local has_failed = err and err.code ~= "timeout"
    if has_failed or core.is_node_stopping() then
      task.sleep(Store.RETRY_MS) -- The query did not block.
    end
    local left_ms = math.min(until_ms - core.now_ms(), WAIT_MS)
    if left_ms <= 0 then
      return nil, core.error("timeout", "timed out waiting for the run to finish")
    end
    run, err = query_run(self, args, { changed_from = 1, timeout_ms = left_ms })
  end
  return run
end

function Queue:cancel(id)
  local reply, err = request_run(self, Store.propose, "cancel", identify(id))
  return reply and true, err
end

function Queue:retry(id)
  local reply, err = self.store:propose("retry", identify(id))
  return reply and true, err
end

-- ---- schedulers; see mk.unstable.queue -----------------------------------------------------------

function Queue:set_hooks(hooks)
  self.hooks = validate("queue " .. self.name, hooks, HOOKS)
end

-- Calls fn(name), which must not yield, when the definition or the record of a kind has changed.
function Queue:watch(fn)
  table.insert(self.kinds.listeners, fn)
end

-- Returns this node's copy of a kind's record (see jobs.sm.lua), and the number of its ready runs that no
-- node accepts.
function Queue:kind(name)
  if not self.runner then
    return nil
  end
  return self.kinds.records[name], self.monitor.stranded[name]
end

-- Adds runs of a serial kind and stores a cursor, atomically, and returns the kind's record. Fails with
-- `conflict` if the cursor has changed, or if the kind has been paused or resumed. `change` has these fields:
--
--   version        the expected cursor_version
--   cursor         the new cursor
--   slots          up to 50 of { slot, slot_ms, action, reason, expires_ms }. The ID of the run is KIND/SLOT.
--                  The action "start" applies `overlap`, "queue" does not, and "skip" and "miss" only
--                  record the run.
--   omitted        numbers to add to the kind's counts, by outcome
--   forget_after   deletes the missed runs with a later slot
--   expire         ends the current run if it has not started by its expires_ms
--   fence          as in mk.raft.propose
function Queue:advance(kind, change)
  local args = copy(change)
  args.kind, args.fence = kind, nil
  local reply, err = self.store:propose("advance", args, fence.resolve { fence = change.fence })
  if not reply then
    return nil, err
  end
  self.kinds:update(kind, reply.kind)
  return reply.kind
end

local queues = {} -- by name

return function(name)
  check_name("queue", name, QUEUE_BYTES_MAX)
  if not queues[name] then
    local self = setmetatable({
      name = name,
      topic = name .. ".queue",
      options = validate(name, {}, OPTIONS),
      hooks = validate(name, {}, HOOKS),
    }, Queue)
    self.store = Store.new(name, function(notice)
      self.hooks.on_result(notice)
    end)
    self.kinds = Kinds.new(self)
    queues[name] = self
  end
  return queues[name]
end
