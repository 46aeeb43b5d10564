-- The replicated event queue: a local cache and the leader's operations on it.
--
-- Each event is a key. Any node can add one, but only the leader changes or deletes it. An event is
-- *finished* once its state is no longer "pending". Its key then remains, so that a slower node
-- cannot record it again. When old keys are deleted, the *watermark*, their highest term and log
-- index, takes on that role.
local mk = require "moonkeeper"
local is_unique = require("notify.events").is_unique
local summary = require "notify.summary"

local BATCH = 100 -- events modified per command
local RETRY_MS = 100

---@class notify.Item A cached event.
---@field key string
---@field value notify.Event
---@field version integer
---@field since_ms number Monotonic time at which it finished or, if it is pending, was observed.

---@class notify.Outbox
---@field lead mk.Holder
---@field settings table
---@field keys notify.Keys `events` is a prefix; `trimmed` holds the watermark, and `attempt` the retry state.
---@field items table<string, notify.Item> The cache, by key.
---@field synced boolean Whether the cache is complete.
local Outbox = {}
Outbox.__index = Outbox

local outbox = {}

-- Creates the outbox when this node becomes leader.
function outbox.new(lead, settings, keys)
  return setmetatable({
    lead = lead,
    settings = settings,
    keys = keys,
    items = {},
    synced = false,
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
  if type(value) ~= "table" then
    return false
  end
  if value.state ~= "pending" and math.type(value.finished_ms) ~= "integer" then
    return false
  end
  return value.id == id
    and type(value.event) == "string"
    and type(value.text) == "string"
    and math.type(value.term) == "integer"
    and type(value.details) == "table"
    and math.type(value.observed_ms) == "integer"
    and math.type(value.position or 0) == "integer"
end

-- Caches the event that the watch has reported as written, unless it is invalid.
function Outbox:apply_write(ev)
  local id = ev.key:sub(#self.keys.events + 1)
  if not is_event(ev.value, id) then
    mk.log.warn("notify: ignoring invalid event record", { key = ev.key })
    self.items[ev.key] = nil
    return
  end
  -- commit() caches its own writes at once, so the cache can be ahead of the watch.
  local cached = self.items[ev.key]
  if not cached or cached.version < ev.version then
    self:cache(ev.key, ev.value, ev.version)
  end
end

-- Keeps the cache current. Sets `changed` on each update and calls on_synced after a full listing.
function Outbox:follow(changed, on_synced)
  for ev in mk.kv.watch(self.keys.events, { initial = true }) do
    if ev.type == "set" then
      self:apply_write(ev)
    elseif ev.type == "delete" then
      self.items[ev.key] = nil
    elseif ev.type == "gap" then
      self.items = {}
      self.synced = false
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

-- Returns an event's place in the queue, which is normally the log index of its latest write. A
-- pending summary or a reopened event has an earlier place, so that newer ones do not overtake it.
local function get_position(item)
  if item.value.state == "pending" and item.value.position then
    return item.value.position
  end
  return item.version
end

-- One command can add several events, which then have the same position and are ordered by key.
local function is_earlier(a, b)
  if get_position(a) ~= get_position(b) then
    return get_position(a) < get_position(b)
  end
  return a.key < b.key
end

-- Returns the pending events and the finished events, each in log order.
function Outbox:sorted()
  local pending = {}
  local finished = {}
  for _, item in pairs(self.items) do
    if item.value.state == "pending" then
      table.insert(pending, item)
    else
      table.insert(finished, item)
    end
  end
  table.sort(pending, is_earlier)
  table.sort(finished, is_earlier)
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
  -- The next delivery must wait until the oldest of the last rate_limit deliveries has left the
  -- window.
  local first_ms = delivered[#delivered - self.settings.rate_limit + 1]
  if not first_ms then
    return 0
  end
  return math.max(0, first_ms + self.settings.window_ms - mk.time.now_ms())
end

-- Commits a fenced transaction, retrying until it succeeds, and applies it to the cache. Returns
-- false on a conflict, which means that the cache is stale.
function Outbox:commit(ops)
  while true do
    local done, err = mk.kv.txn(ops, { fence = self.lead, reserve = true })
    if done then
      for i, op in ipairs(ops) do
        if op.op == "set" and op.key ~= self.keys.trimmed then
          self:cache(op.key, op.value, done.results[i].version)
        else -- The operation deletes an event, or its key is not an event key.
          self.items[op.key] = nil
        end
      end
      return true
    end
    mk.unstable.lead.check(self.lead)
    mk.task.sleep(RETRY_MS) -- After a conflict, this gives the watch time to update the cache.
    if err.code == "conflict" then
      return false
    end
  end
end

-- Waits until this node's earlier proposals are either committed or discarded. Any command that
-- passes through the log behind them proves that, so this one only reads a key.
function Outbox:barrier()
  self:commit { { op = "get", key = self.keys.trimmed } }
end

-- Returns the operation that replaces some fields of an event.
local function build_update_op(item, changes)
  local value = {}
  for _, fields in ipairs { item.value, changes } do
    for name, field in pairs(fields) do
      value[name] = field
    end
  end
  return { op = "set", key = item.key, value = value, if_version = item.version }
end

-- Returns the operation that gives an event its final state.
local function build_finish_op(item, state, lead)
  return build_update_op(
    item,
    { state = state, finished_ms = mk.time.wall_ms(), token = lead.token }
  )
end

-- Marks an event as finished and clears the retry state. Returns false on a conflict.
function Outbox:close(item, state)
  return self:commit {
    build_finish_op(item, state, self.lead),
    { op = "delete", key = self.keys.attempt },
  }
end

-- Makes the events pending again that were rejected after the last accepted one, and deletes their
-- dead letters. Each call handles the latest of them and puts those at the front of the queue, so
-- the order is correct wherever a leader stops. Returns false if there are none.
function Outbox:reopen_rejected(dead_letters)
  local pending, finished = self:sorted()
  local position = pending[1] and get_position(pending[1])
  local ops = {}
  for i = #finished, 1, -1 do
    local item = finished[i]
    if item.value.state == "accepted" or #ops >= BATCH then
      break
    end
    if item.value.state == "rejected" then
      position = (position or item.version) - 1
      table.insert(ops, build_update_op(item, { state = "pending", position = position }))
      table.insert(ops, { op = "delete", key = dead_letters:key_of(item.value) })
    end
  end
  if #ops == 0 then
    return false
  end
  self:commit(ops)
  return true
end

-- Replaces the first pending events with one summary. Returns false if there are not several of
-- them. The batch ends at an earlier summary, so that each summary can list all of its events.
function Outbox:summarize(pending)
  local parts = {}
  local ops = {}
  for i, item in ipairs(pending) do
    if i > BATCH or item.value.event == "summary" then
      break
    end
    parts[i] = summary.new_part(item.value)
    ops[i] = build_finish_op(item, "summarized", self.lead)
  end
  if #parts < 2 then
    return false
  end
  local event = {
    id = ("summary-%d-%d"):format(pending[1].version, pending[#parts].version),
    event = "summary",
    text = summary.describe(parts, #parts),
    term = self.lead.term,
    details = {},
    events = parts,
    count = #parts,
    position = get_position(pending[1]),
    observed_by = mk.info().id,
    observed_ms = mk.time.wall_ms(),
    state = "pending",
  }
  ops[#ops + 1] = { op = "set", key = self.keys.events .. event.id, value = event, if_version = 0 }
  self:commit(ops)
  return true
end

-- Removes the events for which must_wait(event) is true from the pending summary `record`, a
-- notify.Item, and makes them pending again. Returns false if there are none, or if `record` is not
-- a summary.
function Outbox:extract(record, must_wait)
  local ops = {}
  local kept = {}
  for _, part in ipairs(record.value.events or {}) do
    local item = self.items[self.keys.events .. part.id]
    if item and must_wait(item.value) then
      table.insert(ops, build_update_op(item, { state = "pending" }))
    else
      table.insert(kept, part)
    end
  end
  if #ops == 0 then
    return false
  end
  local count = record.value.count - #ops
  if #kept == 0 then
    table.insert(ops, { op = "delete", key = record.key, if_version = record.version })
  else
    local text = summary.describe(kept, count)
    table.insert(ops, build_update_op(record, { events = kept, count = count, text = text }))
  end
  self:commit(ops)
  return true
end

-- Deletes a batch of the oldest finished events, and raises the watermark in the same command.
-- With the default `keep` of 500, the oldest 100 are deleted once there are more than 600.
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
    -- Membership events are identified by their log index, and most others by their term. A
    -- *unique* event is observed only once, by one node, so it needs no watermark.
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
