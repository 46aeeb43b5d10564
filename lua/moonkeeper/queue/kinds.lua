-- The kinds of a queue: their definitions on this node, and a copy of their replicated records.
--
-- A definition contains code and secrets, so it stays on its node. Only the part that transitions depend on,
-- the policy, is replicated. Definitions differ between nodes during a rollout, and the leader's apply.
local accounts = require "moonkeeper.job.accounts"
local cluster = require "moonkeeper.cluster"
local core = require "moonkeeper.core"
local names = require "moonkeeper.names"
local roster = require "moonkeeper.job.roster"
local task = require "moonkeeper.task"

local POLICY = {
  "retries",
  "retry_ms",
  "retry_max_ms",
  "backoff",
  "requeue",
  "priority",
  "concurrency",
  "max_queued",
  "overlap",
  "history",
  "details",
}
local LIMITS = { "history", "history_bytes", "failed_history", "failed_history_bytes" }
local BATCH_MAX, CALL_MS, RECHECK_MS = 50, 1000, 1000
local COALESCE_MS = 50 -- minimum interval between updates of the copy
local SUBSTITUTE_MS = 2000 -- time for the leader to start the app, before another node publishes instead
local FAILING_AFTER, SERIAL_FAILING_AFTER = 3, 2 -- consecutive failed runs that make a node suspect
local ENVIRONMENT_BYTES_MAX = (128 << 10) - #"TASK_ARGS=\0" -- limit of Linux for one variable

local encode = core.msgpack.encode

local Kinds = {}
Kinds.__index = Kinds

local function select_fields(source, fields)
  local selected = {}
  for _, name in ipairs(fields) do
    selected[name] = source[name]
  end
  return selected
end

--- Returns the policy for a definition.
function Kinds.policy_of(definition)
  local policy = select_fields(definition, POLICY)
  policy.failing_after = definition.overlap and SERIAL_FAILING_AFTER or FAILING_AFTER
  policy.args_bytes_max = not definition.run and ENVIRONMENT_BYTES_MAX or nil
  return policy
end

function Kinds.new(queue)
  return setmetatable({
    queue = queue,
    store = queue.store,
    wake = queue.store:listen(),
    definitions = {},
    records = {}, -- by name
    unchecked = {}, -- set of the names whose policy may differ from the replicated one
    listeners = {},
    published = task.event(), -- set while all policies are replicated
  }, Kinds)
end

local function notify(self, name)
  self.unchecked[name] = true
  for _, fn in ipairs(self.listeners) do
    fn(name)
  end
end

--- Adds, replaces or removes a validated definition. Attempts in progress keep the previous one.
function Kinds:define(name, definition)
  local old = self.definitions[name]
  if definition then
    definition.release_account = accounts.use(definition)
    definition.leave_roster = roster.add {
      id = ("queue/%s/%s"):format(self.queue.name, name),
      title = self.queue.hooks.describe { kind = name },
      placement = definition,
      is_stopped = function()
        return (self.records[name] or {}).pause ~= nil
      end,
      has_orders = function()
        return self.is_synced
      end,
    }
  end
  if old then
    old.release_account()
    old.leave_roster()
  end
  self.definitions[name] = definition
  self.published:clear()
  self.wake:set()
  notify(self, name)
end

--- Updates the copy of a record, unless it is newer already.
function Kinds:update(name, record)
  local old = self.records[name]
  if old and old.change > record.change then
    return
  end
  self.records[name] = record
  notify(self, name)
end

-- Discards the records that the state machine has forgotten.
local function retain_only(self, listed)
  for _, name in ipairs(names.sorted_keys(self.records)) do
    if not listed[name] then
      self.records[name] = nil
      notify(self, name)
    end
  end
end

local function refresh(self)
  local after, listed = self.last, {}
  repeat
    local page, err = self.store:peek("kinds", { after = after })
    if err and err.code == "not_found" then
      page = { kinds = {} } -- No node has published the queue yet.
    end
    if assert(page, err).epoch ~= self.epoch and after then
      self.last = nil -- Only a complete listing shows which kinds are gone.
      return refresh(self)
    end
    for _, row in ipairs(page.kinds) do
      row.kind.oldest_ms, listed[row.name] = row.oldest_ms, true
      self:update(row.name, row.kind)
    end
    after, self.epoch = page.last, page.epoch
    self.limits, self.full, self.app = page.limits, page.full, page.app
  until not page.next
  if not self.last then
    retain_only(self, listed)
  end
  self.last = after
end

-- Returns the argument of the command `define` for one kind, or nil if its record is up to date.
local function find_change(definition, record)
  local is_stored = record and not record.is_removed
  if not definition then
    return is_stored and {} or nil
  end
  if is_stored and encode(record.policy) == encode(definition.policy) then
    return nil
  end
  return { policy = definition.policy }
end

local function collect_changes(self)
  local changes, count = {}, 0
  for name in pairs(self.unchecked) do
    changes[name] = find_change(self.definitions[name], self.records[name])
    if changes[name] then
      count = count + 1
    else
      self.unchecked[name] = nil
    end
    if count == BATCH_MAX then
      break
    end
  end
  return changes
end

-- If the leader does not run the queue, the first member that does takes its place.
local function is_publisher(self)
  local me, leader = core.info().id, core.status().leader_id
  if leader == me then
    return true
  end
  if not leader or core.now_ms() < self.store.connected_ms + SUBSTITUTE_MS then
    return false
  end
  for _, member in ipairs(cluster.members()) do
    if member.id == leader or member.online and member.id < me then
      local _, err = cluster.call(member.id, self.queue.topic, {}, CALL_MS)
      if not err or err.code ~= "not_found" then
        return false
      end
    end
  end
  return true
end

local function step(self)
  refresh(self)
  self.is_synced = true
  local changes, limits = collect_changes(self), select_fields(self.queue.options, LIMITS)
  local info = core.info()
  local app = info.app_version and info.app or nil
  -- Work needs only the definitions and the limits, so a deployment does not wait for `app`.
  local is_published = not next(changes) and encode(limits) == encode(self.limits or {})
  if is_published then
    self.published:set()
  end
  if is_published and app == self.app then
    task.sleep(COALESCE_MS)
  elseif is_publisher(self) then
    assert(self.store:propose("define", { limits = limits, kinds = changes, app = app }))
    return 0
  else
    task.sleep(COALESCE_MS)
    return RECHECK_MS
  end
end

function Kinds:run()
  self.store:loop(self.wake, step, self)
end

return Kinds
