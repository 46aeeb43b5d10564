-- Records the events that this node observes in the replicated outbox.
local mk = require "moonkeeper"
local events = require "notify.events"
local receiver = require "notify.receiver"

local collector = {}

-- Retries until the event is recorded. Followers wait briefly because the leader usually records it
-- first. Events below the watermark are skipped, because a lagging node can report old membership events.
local function record(settings, keys, event)
  if not mk.raft.is_leader() then
    mk.task.sleep(math.random(20, 60))
  end
  while not mk.kv.get(keys.events .. event.id, { read = "local" }) do
    local trimmed, err = mk.kv.get(keys.trimmed)
    local number = event.details.index or event.term
    local is_trimmed = trimmed and number <= (event.details.index and trimmed.index or trimmed.term)
    if is_trimmed and not events.is_unique[event.event] then
      return
    end
    if not err then
      local _, reason =
        mk.kv.set(keys.events .. event.id, event, { if_version = 0, reserve = true })
      if not reason or reason.code == "conflict" then
        return
      end
    end
    mk.task.sleep(settings.retry_ms)
  end
end

-- Delivers an urgent event without committing it first. Retries until the receiver accepts the event, and
-- then returns true. Returns false if the receiver rejects the event permanently or this node becomes ready
-- again.
local function deliver_directly(settings, event)
  local pause_ms = settings.retry_ms
  while true do
    local accepted, reason, after_ms, is_permanent = receiver.send(settings, event, 0)
    if accepted or is_permanent then
      return accepted
    end
    local wait_ms = math.max(pause_ms, after_ms or 0)
    mk.log.warn(
      "notify: delivery failed",
      { id = event.id, reason = reason, retry_in_ms = wait_ms }
    )
    mk.task.sleep(wait_ms)
    local health = mk.health.status()
    if health and health.ready then
      return false
    end
    pause_ms = math.min(pause_ms * 2, settings.retry_max_ms)
  end
end

-- Starts recording the configured event types. keys.events is the key prefix for events, and
-- keys.trimmed is the key that stores the watermark.
function collector.start(settings, keys)
  local queue, urgent = mk.task.channel(1000), mk.task.channel(10)
  for _, name in ipairs(settings.events) do
    mk.on(name == "singleton_failover" and "moonkeeper." .. name or name, function(ev)
      if not events.is_reportable(ev) then
        return
      end
      -- Urgent events bypass the queue, which may be blocked waiting for a quorum.
      local channel = events.is_urgent(ev) and urgent or queue
      channel:send(events.describe(ev))
    end, { name = "notify" })
  end
  mk.task.spawn(function()
    local next_ms = {} -- Each type of event is delivered directly at most once per window.
    while true do
      local event = urgent:recv()
      if mk.time.now_ms() >= (next_ms[event.event] or 0) and deliver_directly(settings, event) then
        next_ms[event.event] = mk.time.now_ms() + settings.window_ms
        event.state, event.finished_ms = "accepted", mk.time.wall_ms()
      end
      queue:send(event)
    end
  end)
  mk.task.spawn(function()
    -- A prefix can be protected only while it is empty, so this must precede the first event.
    while settings.prefix ~= "notify" and not mk.kv.protect(settings.prefix .. "/") do
      mk.task.sleep(settings.retry_ms)
    end
    while true do
      record(settings, keys, queue:recv())
    end
  end)
end

return collector
