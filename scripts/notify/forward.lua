-- Uses durable subscriptions to forward changes to keys under the configured prefixes to the
-- receiver. Each request contains the changes of one log entry, so its ID does not depend on how
-- the backlog is batched.
--
-- An event that the receiver rejects permanently goes to notify.dead_letters, so that later ones
-- can proceed.
local mk = require "moonkeeper"
local receiver = require "notify.receiver"

local starts_with = mk.unstable.starts_with

local forward = {}

-- Returns a change as the receiver gets it. A key or value that JSON cannot represent is encoded
-- and sent in a field with a different name.
local function describe_change(change)
  local fields = {
    id = change.id,
    type = change.type,
    key = change.key,
    value = change.value,
    version = change.version,
    error = change.err and tostring(change.err),
  }
  if not utf8.len(change.key) then
    fields.key = nil
    fields.key_base64 = mk.base64.encode(change.key)
  end
  -- same nesting depth as in the request body
  if not mk.task.try(receiver.encode, { { fields } }) then
    mk.task.checkpoint()
    local is_encoded, result = pcall(mk.msgpack.encode, change.value)
    fields.value = nil
    if is_encoded then
      fields.value_msgpack = mk.base64.encode(result)
    else
      fields.error = "cannot encode the value: it is too large"
    end
  end
  return fields
end

-- Returns the event for the changes of one log entry, or for a *gap*, which stands for the changes
-- that a full subscription has dropped.
local function describe_entry(rule, changes)
  local last = changes[#changes]
  local event =
    { id = last.id, details = { name = rule.name, prefix = rule.prefix, index = last.index } }
  if last.type == "gap" then
    event.event = "gap"
    event.count = last.count
    event.text = ("changes dropped under %s: %d"):format(rule.prefix, last.count)
  else
    event.event = "change"
    event.count = #changes
    event.changes = {}
    event.text = ("keys changed under %s: %d"):format(rule.prefix, #changes)
    for i, change in ipairs(changes) do
      event.changes[i] = describe_change(change)
    end
  end
  return event
end

---@class notify.Forwarder
---@field settings table
---@field rule table An element of the setting `forward`.
---@field dead_letters notify.DeadLetters
---@field sent_index integer When a batch is retried, log entries up to this index are skipped.
---@field resume_ms number End of the delay that the receiver requested with Retry-After.
local Forwarder = {}
Forwarder.__index = Forwarder

-- Attempts one delivery, and stores the event as a dead letter if it is rejected permanently.
-- Returns a description of a temporary failure, or nil.
function Forwarder:send(event, lead)
  local wait_ms = self.resume_ms - mk.time.now_ms()
  if wait_ms > 0 then
    mk.task.sleep(wait_ms)
  end
  local accepted, reason, after_ms, is_permanent = receiver.send(self.settings, event, lead.token)
  if is_permanent then
    self.dead_letters:add(event, reason, lead)
  elseif not accepted then
    self.resume_ms = mk.time.now_ms() + math.min(after_ms or 0, self.settings.give_up_ms)
    return ("the receiver did not accept %s: %s"):format(event.id, reason)
  end
end

-- Sends one event for each log entry in a batch. `change.last` marks the last change of an entry.
-- After a temporary failure, asks the subscription to retry the batch.
function Forwarder:deliver(changes, lead)
  local first = 1 -- position of the current entry's first change
  for i, change in ipairs(changes) do
    if change.last and change.index > self.sent_index then
      local entry_changes = table.move(changes, first, i, 1, {})
      local failure = self:send(describe_entry(self.rule, entry_changes), lead)
      if failure then
        return mk.kv.retry(failure)
      end
      self.sent_index = change.index
    end
    if change.last then
      first = i + 1
    end
  end
end

-- Subscribes to the prefixes in settings.forward.
function forward.start(settings, dead_letters)
  local own = settings.prefix .. "/"
  -- The app's own writes would be forwarded, and each rejection would cause another event.
  for i, rule in ipairs(settings.forward) do
    if starts_with(own, rule.prefix) or starts_with(rule.prefix, own) then
      mk.unstable.config.reject(
        ("forward[%d].prefix must not overlap %s, which notify uses"):format(i, own)
      )
    end
  end
  for _, rule in ipairs(settings.forward) do
    local forwarder = setmetatable({
      settings = settings,
      rule = rule,
      dead_letters = dead_letters,
      sent_index = 0,
      resume_ms = 0,
    }, Forwarder)
    mk.kv.subscribe(rule.name, rule.prefix, function(...)
      return forwarder:deliver(...)
    end, {
      max_bytes = rule.max_bytes,
      on_full = rule.on_full,
      retry_ms = settings.retry_ms,
      retry_max_ms = settings.retry_max_ms,
    })
  end
end

return forward
