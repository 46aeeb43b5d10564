-- What this node remembers about the script's keys and the other nodes. Only the records of active tasks are
-- kept, so the size of the view is bounded by the `slots` and `history` settings, apart from the leader's
-- index of the queue.
local mk = require "moonkeeper"
local kinds = require "tasks.kinds"
local Queue = require "tasks.queue"
local record = require "tasks.record"

local RETRY_MS = 500
local SHORT_MS = 100 -- maximum duration of a short task, and maximum gap in a streak of them

---@class View
---@field is_synced boolean False while the keys are being listed, when the following five are incomplete.
---@field queue table The queued tasks; see tasks.queue.
---@field active table<string, Task> The assigned and running tasks by ID.
---@field load table<string, integer> Number of active tasks by node, if there are any.
---@field finished table<string, table> Summaries of the finished tasks by ID.
---@field offers table<string, table> Offers by node; see record.offer.
---@field offline_since table<string, integer> When a node was reported offline or last answered a probe.
---@field stale table<string, true> The online nodes that the controller treats as offline.
---@field changed table Event that is set after each change. The controller clears it.
---@field have_nodes_changed boolean? The controller clears this too.
local View = {}
View.__index = View

local function reset(self)
  self.is_synced, self.listings = false, self.listings + 1
  self.queue = Queue.new(self.settings, self.has_index)
  self.active, self.load, self.offers = {}, {}, {}
  self.finished, self.finished_count, self.finished_bytes = {}, 0, 0
  self.changed:set()
end

function View.new(settings)
  local self = setmetatable({
    settings = settings, task_prefix = settings.prefix .. "/task/", node_prefix = settings.prefix .. "/node/",
    streaks = {}, -- by node: { count, until_ms }
    offline_since = {}, stale = {}, changed = mk.task.event(),
    index = 0, -- last log entry whose changes are all in the view
    listings = 0, -- number of times that the view was reset
    has_index = false,
  }, View)
  reset(self)
  mk.on("node_offline", function(ev) self:set_offline(ev.id, mk.time.now_ms()) end, { replay = true })
  mk.on("node_online", function(ev) self:set_offline(ev.id, nil) end, { replay = true })
  return self
end

-- Must be called after any change that can affect which nodes are eligible for a task.
function View:notify_nodes_changed()
  self.have_nodes_changed = true
  self.changed:set()
end

-- Marks a node as offline since the given time, or as online if the time is nil.
function View:set_offline(node, since_ms, is_stale)
  self.offline_since[node], self.stale[node] = since_ms, is_stale
  self:notify_nodes_changed()
end

-- ---- tasks ---------------------------------------------------------------------------------------

-- Keeps the fields that the monitor and the trimming of the history need.
local function summarize(settings, task)
  local value = task.value
  local summary = { id = task.id, version = task.version, state = value.state,
    kind = kinds.name_of(settings, value), started_ms = value.started_ms, ended_ms = value.ended_ms }
  if value.state == "failed" then
    summary.lost, summary.reason = value.lost, record.describe_failure(value)
    summary.has_removed_kind = value.failures and value.kind and not settings.kinds[value.kind]
  end
  return summary
end

-- Orders summaries by completion. The tasks of one batch have the same version.
function View.finished_before(a, b)
  if a.version ~= b.version then return a.version < b.version end
  return a.id < b.id
end

-- Returns the number of consecutive short tasks that a node has just finished.
function View:streak(node)
  local streak = self.streaks[node]
  return streak and mk.time.now_ms() <= streak.until_ms and streak.count or 0
end

local function update_streak(self, node, value)
  local is_short = math.type(value.started_ms) and math.type(value.ended_ms)
    and value.ended_ms - value.started_ms <= SHORT_MS
  local count = is_short and self:streak(node) + 1 or 0
  self.streaks[node] = { count = count, until_ms = mk.time.now_ms() + SHORT_MS }
end

local function add_load(self, node, count)
  local load = (self.load[node] or 0) + count
  self.load[node] = load > 0 and load or nil
end

local function add_task(self, task)
  if task.phase == "active" then
    self.active[task.id] = task
    add_load(self, task.value.node, 1)
  elseif task.phase == "finished" then
    local summary = summarize(self.settings, task)
    summary.bytes = self.has_index and #mk.msgpack.encode(task.value) or 0 -- Only the leader trims.
    self.finished[task.id], self.finished_count = summary, self.finished_count + 1
    self.finished_bytes = self.finished_bytes + summary.bytes
  else
    self.queue:add(task)
  end
end

-- `previous` is the key's record before the change, which is the only source for a queued task.
local function remove_task(self, id, previous)
  if self.active[id] then
    add_load(self, self.active[id].value.node, -1)
    self.active[id] = nil
  elseif self.finished[id] then
    self.finished_bytes = self.finished_bytes - self.finished[id].bytes
    self.finished[id], self.finished_count = nil, self.finished_count - 1
  elseif previous then
    self.queue:remove(record.task(id, previous.value, previous.version))
  end
end

-- ---- watch ---------------------------------------------------------------------------------------

local function apply_change(self, ev, listeners)
  local prefix, id = ev.key:match "^(.*/)([^/]*)$"
  if prefix == self.task_prefix then
    local was_active = self.active[id]
    remove_task(self, id, ev.previous)
    if ev.type == "set" then add_task(self, record.task(id, ev.value, ev.version)) end
    if was_active and self.finished[id] then update_streak(self, was_active.value.node, ev.value) end
    listeners.on_task(id)
  elseif prefix == self.node_prefix then
    self.offers[id] = record.offer(ev.value)
    self:notify_nodes_changed()
    listeners.on_offer(id)
  end
  if ev.last then
    self.index = ev.index
    self.changed:set()
  end
end

-- Returns when the watch is closed.
local function read_watch(self, listeners)
  local watch <close> = mk.kv.watch(self.settings.prefix .. "/", { initial = true })
  self.watch = watch
  for ev in watch do
    if ev.type == "gap" then
      reset(self)
    elseif ev.type == "synced" then
      self.is_synced = true
      listeners.on_synced()
      self.changed:set()
    else
      apply_change(self, ev, listeners)
    end
  end
end

--- Keeps the view up to date. Does not return.
---@param listeners { on_task: fun(id: string), on_offer: fun(node: string), on_synced: fun() } must not yield
function View:follow(listeners)
  while true do
    local ok, err = pcall(read_watch, self, listeners)
    reset(self)
    if not ok then
      mk.task.sleep(RETRY_MS) -- Raises an error if this task was canceled.
      mk.log.error("tasks: restarting a failed watch", { err = tostring(err) })
    end
  end
end

-- Lists the keys again in order to build an index of the queue.
function View:build_index()
  self.has_index = true
  reset(self)
  if self.watch then self.watch:close() end
end

function View:drop_index()
  self.has_index = false
  self.queue:drop_index()
end

-- Returns true if the view has yet to see the change to the script's keys at a log index. `listings` is the
-- value of that field when the view was last known to be synced. After a reset, only is_synced can tell.
function View:is_behind(index, listings) return self.index < index and self.listings == listings end

return View
