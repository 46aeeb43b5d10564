-- The bounded list of events that the receiver has rejected permanently. Each is stored under
-- PREFIX/dead/ID, so recording an event again after a failover does not duplicate it.
local mk = require "moonkeeper"
local receiver = require "notify.receiver"

local CHANGES_BYTES_MAX = 16 << 10 -- per record
local DELETE_MAX = 100 -- maximum number of records that one command deletes
local CHECK_MS = 60000
local LOG_INTERVAL_MS = 1000 -- Any writer of a forwarded prefix can cause rejections.

local rejected = mk.metrics.counter(
  "notify_dead_letters_total",
  nil,
  { help = "Number of events that the receiver rejected permanently." }
)

---@class notify.DeadLetters
---@field prefix string
---@field limit integer Number of records to keep.
---@field next_log_ms number Earliest time at which another rejection is logged.
---@field suppressed integer? Rejections since the last logged rejection.
local DeadLetters = {}
DeadLetters.__index = DeadLetters

local dead_letters = {}

function dead_letters.new(settings)
  return setmetatable(
    { prefix = settings.prefix .. "/dead/", limit = settings.dead_letters, next_log_ms = 0 },
    DeadLetters
  )
end

-- Returns the value to store for a rejected event. Forwarded changes are left out if they are too
-- large.
local function to_record(event, reason)
  local record = {
    id = event.id,
    event = event.event,
    text = event.text,
    details = event.details,
    count = event.count,
    reason = reason,
    rejected_ms = mk.time.wall_ms(),
  }
  if event.changes then -- Storing JSON text avoids the limit on the nesting depth of values.
    local changes = receiver.encode(event.changes)
    if #changes <= CHANGES_BYTES_MAX then
      record.changes = changes
    else
      record.changes_omitted = true
    end
  end
  return record
end

-- Logs at most one rejection per LOG_INTERVAL_MS, with the number of rejections that were not
-- logged.
function DeadLetters:log_rejection(event, reason, key)
  if mk.time.now_ms() >= self.next_log_ms then
    self.next_log_ms = mk.time.now_ms() + LOG_INTERVAL_MS
    mk.log.error(
      "notify: event rejected permanently",
      { id = event.id, reason = reason, key = key, suppressed = self.suppressed }
    )
    self.suppressed = nil
  else
    self.suppressed = (self.suppressed or 0) + 1
  end
end

-- Deletes up to DELETE_MAX of the records beyond the limit. `options` are as in mk.kv.txn.
function DeadLetters:remove_oldest(options)
  local items = assert(mk.kv.list(self.prefix, { keys_only = true }))
  local ops = {}
  table.sort(items, function(a, b)
    return a.version < b.version
  end)
  for i = 1, math.min(#items - self.limit, DELETE_MAX) do
    ops[i] = { op = "delete", key = items[i].key }
  end
  if ops[1] then
    assert(mk.kv.txn(ops, options))
  end
end

function DeadLetters:key_of(event)
  return self.prefix .. event.id
end

-- Stores an event and removes the oldest records beyond the limit. Raises an error on failure.
function DeadLetters:add(event, reason, lead)
  local key = self:key_of(event)
  local options = { fence = lead, reserve = true }
  assert(mk.kv.set(key, to_record(event, reason), options))
  rejected:add()
  self:log_rejection(event, reason, key)
  self:remove_oldest(options)
end

-- Reports a health problem while the list is not empty. Runs until the calling task is canceled.
function DeadLetters:monitor()
  mk.task.defer(function()
    mk.health.clear "dead_letters"
  end)
  local watch <close> = mk.kv.watch(self.prefix)
  while true do
    local count = mk.kv.count(self.prefix, { read = "local" })
    if count == 0 then
      mk.health.clear "dead_letters"
    elseif count then
      mk.health.report("dead_letters", {
        cause = "the receiver has rejected events permanently",
        remedy = ("If url is wrong, correct it. Otherwise, inspect and delete the keys under %s"):format(
          self.prefix
        ),
      })
    end
    watch(CHECK_MS) -- waits for the next change, or for this long
  end
end

return dead_letters
