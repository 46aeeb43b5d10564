-- The replicated event queue: a local cache and the leader's operations on it.
local mk = require "moonkeeper"
local is_unique = require("notify.events").is_unique

local BATCH = 100 -- events modified per command

local Outbox = {}
Outbox.__index = Outbox

local outbox = {}

-- Creates the outbox when this node becomes leader. keys.events is the key prefix for events.
-- keys.trimmed and keys.attempt are the keys that store the watermark and the retry state.
function outbox.new(lead, settings, keys)
  return setmetatable({
    lead = lead,
    settings = settings,
    keys = keys,
    -- Maps keys to { key, value, version, since_ms }. For a pending event, since_ms is the
    -- monotonic time at which the event was observed. For any other event, it is the time at which
    -- the event finished.
    items = {},
    synced = false, -- true once the cache is complete
  }, Outbox)
end

-- Caches an event. Its timestamp may come from a skewed clock, so the age is clamped: it is never
-- negative, and each leader retries a pending event for at least half of give_up_ms.
function Outbox:cache(key, value, version)
  local age_ms = math.max(0, mk.time.wall_ms() - (value.finished_ms or value.observed_ms))
  if value.state == "pending" then
    age_ms = math.min(age_ms, self.settings.give_up_ms // 2)
  end
  self.items[key] =
    { key = key, value = value, version = version, since_ms = mk.time.now_ms() - age_ms }
end

-- Records are validated because they can be edited by hand.
local function is_event(value, id)
  return type(value) == "table"
    and value.id == id
    and type(value.event) == "string"
    and type(value.text) == "string"
    and math.type(value.term) == "integer"
    and type(value.details) == "table"
    and math.type(value.observed_ms) == "integer"
    and (value.state == "pending" or math.type(value.finished_ms) == "integer")
end

-- Keeps the cache current. Sets `changed` on each update and calls on_synced after a full listing.
-- Only the leader modifies existing records.
function Outbox:follow(changed, on_synced)
  for ev in mk.kv.watch(self.keys.events, { initial = true }) do
    local cached = self.items[ev.key]
    if ev.type == "set" and not is_event(ev.value, ev.key:sub(#self.keys.events + 1)) then
      mk.log.warn("notify: ignoring invalid event record", { key = ev.key })
      self.items[ev.key] = nil
    elseif ev.type == "set" and (not cached or cached.version < ev.version) then
      self:cache(ev.key, ev.value, ev.version)
    elseif ev.type == "delete" then
      self.items[ev.key] = nil
    elseif ev.type == "gap" then
      self.items, self.synced = {}, false
    elseif ev.type == "synced" then
      self.synced = true
      on_synced()
    end
    if self.synced then
      changed:set()
    end
  end
end

function Outbox:is_pending(id)
  local item = self.items[self.keys.events .. id]
  return item and item.value.state == "pending"
end

-- Returns the pending events and the finished events, each in log order.
function Outbox:sorted()
  local pending, finished = {}, {}
  for _, item in pairs(self.items) do
    table.insert(item.value.state == "pending" and pending or finished, item)
  end
  local function earlier(a, b)
    return a.version < b.version
  end
  table.sort(pending, earlier)
  table.sort(finished, earlier)
  return pending, finished
end

-- Returns the delay required by the rate limit. Deliveries by previous leaders count toward the
-- limit.
function Outbox:rate_delay_ms(finished)
  local delivered = {}
  for _, item in ipairs(finished) do
    if item.value.state == "accepted" then
      delivered[#delivered + 1] = item.since_ms
    end
  end
  local first_ms = delivered[#delivered - self.settings.rate_limit + 1]
  return first_ms and math.max(0, first_ms + self.settings.window_ms - mk.time.now_ms()) or 0
end

-- Commits a fenced transaction, retrying until it succeeds. Returns false on a conflict, which
-- means that the cache is stale.
function Outbox:commit(ops)
  while true do
    local done, err = mk.kv.txn(ops, { fence = self.lead, reserve = true })
    if done then
      for i, op in ipairs(ops) do
        if op.op == "set" and op.key ~= self.keys.trimmed then
          self:cache(op.key, op.value, done.results[i].version)
        else
          self.items[op.key] = nil
        end
      end
      return true
    end
    mk.unstable.lead.check(self.lead)
    mk.task.sleep(100)
    if err.code == "conflict" then
      return false
    end
  end
end

-- Waits until this node's earlier proposals are either committed or discarded.
function Outbox:barrier()
  self:commit { { op = "get", key = self.keys.trimmed } }
end

local function with_state(item, state, lead)
  local value = {}
  for name, field in pairs(item.value) do
    value[name] = field
  end
  value.state, value.finished_ms, value.token = state, mk.time.wall_ms(), lead.token
  return { op = "set", key = item.key, value = value, if_version = item.version }
end

-- Marks an event as finished and clears the retry state. Returns false on a conflict.
function Outbox:close(item, state)
  return self:commit {
    with_state(item, state, self.lead),
    { op = "delete", key = self.keys.attempt },
  }
end

-- Replaces a batch of pending events with one summary event.
function Outbox:summarize(pending)
  local last = math.min(#pending, BATCH)
  local summary = {
    id = ("summary-%d-%d"):format(pending[1].version, pending[last].version),
    event = "summary",
    term = self.lead.term,
    details = {},
    events = {},
    count = 0,
    observed_by = mk.info().id,
    observed_ms = mk.time.wall_ms(),
    state = "pending",
  }
  local ops = {}
  for i = 1, last do
    local value = pending[i].value
    local parts = value.events
      or { { id = value.id, text = value.text, time_ms = value.observed_ms } }
    summary.count = summary.count + (value.count or 1)
    table.move(
      parts,
      1,
      math.min(#parts, BATCH - #summary.events),
      #summary.events + 1,
      summary.events
    )
    ops[i] = with_state(pending[i], "summarized", self.lead)
  end
  summary.text = ("%d events, most recent: %s"):format(summary.count, pending[last].value.text)
  ops[#ops + 1] =
    { op = "set", key = self.keys.events .. summary.id, value = summary, if_version = 0 }
  self:commit(ops)
end

-- Deletes the oldest finished events in batches. A watermark, which consists of a term and a log index,
-- prevents them from being recorded again.
function Outbox:trim(finished)
  local keep = self.settings.keep
  if #finished <= keep + math.min(keep, BATCH) then
    return
  end
  local trimmed, err = mk.kv.get(self.keys.trimmed)
  if err then
    error(err, 0)
  end
  trimmed = trimmed or { term = 0, index = 0 }
  local ops = { { op = "set", key = self.keys.trimmed, value = trimmed } }
  for i = 1, math.min(#finished - keep, BATCH) do
    local value = finished[i].value
    if value.details.index then
      trimmed.index = math.max(trimmed.index, value.details.index)
    elseif not is_unique[value.event] then
      trimmed.term = math.max(trimmed.term, value.term)
    end
    ops[#ops + 1] = { op = "delete", key = finished[i].key }
  end
  self:commit(ops)
end

return outbox
