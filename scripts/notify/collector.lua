-- Records the events that this node observes in the replicated outbox. An event that may keep the log
-- from working is sent directly first. The leader finds all other health problems (notify.incidents).
--
-- An event takes one of three paths:
--
--   ordinary event   A hook adds it to a local queue, from which one task writes it to the outbox.
--   loss of quorum   This node sends it, and then queues it, marked as accepted if the delivery succeeded.
--   urgent problem   This node sends it, and then tells the leader, which later sends the resolution. A
--                    problem is urgent if it is critical and can stop the log, as a full disk can.
local mk = require "moonkeeper"
local events = require "notify.events"
local incidents = require "notify.incidents"
local problems = require "notify.problems"
local receiver = require "notify.receiver"

local QUEUE_SIZE = 1000
local URGENT_QUEUE_SIZE = 10
local FOLLOWER_DELAY_MIN_MS = 20
local FOLLOWER_DELAY_MAX_MS = 60
local NO_TOKEN = 0 -- the fencing token of an event that is sent directly
local HOOK = { name = "notify" }
local UNRESOLVED <const> = false

local collector = {}

-- A lagging node can observe an old event whose record the leader has already deleted. `trimmed` is the
-- watermark: the highest log index and term of the deleted events.
local function is_trimmed(event, trimmed)
  if event.details.index then
    return event.details.index <= (trimmed.index or trimmed.term)
  end
  return event.term <= trimmed.term
end

-- Retries until the event is recorded. Followers wait briefly because the leader usually records it first.
local function record(settings, keys, event)
  if not mk.raft.is_leader() then
    mk.task.sleep(math.random(FOLLOWER_DELAY_MIN_MS, FOLLOWER_DELAY_MAX_MS))
  end
  while not mk.kv.get(keys.events .. event.id, { read = "local" }) do
    local trimmed, err = mk.kv.get(keys.trimmed)
    if trimmed and is_trimmed(event, trimmed) and not events.is_unique[event.event] then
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
    local accepted, reason, after_ms, is_permanent = receiver.send(settings, event, NO_TOKEN)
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

-- Returns a function like deliver_directly() that sends at most one event per window.
local function new_direct_sender(settings)
  local next_ms = 0
  return function(event)
    if mk.time.now_ms() < next_ms or not deliver_directly(settings, event) then
      return false
    end
    next_ms = mk.time.now_ms() + settings.window_ms
    return true
  end
end

local function collect(kind, channel)
  local name = kind == "singleton_failover" and "moonkeeper.singleton_failover" or kind
  mk.on(name, function(ev)
    if events.is_reportable(ev) then
      channel:send(events.describe(ev))
    end
  end, HOOK)
end

-- These events bypass the queue, which may be waiting for the quorum.
local function collect_quorum_losses(settings, queue)
  local losses = mk.task.channel(URGENT_QUEUE_SIZE)
  local send = new_direct_sender(settings)
  collect("quorum_lost", losses)
  mk.task.spawn(function()
    while true do
      local event = losses:recv()
      if send(event) then
        event.state = "accepted"
        event.finished_ms = mk.time.wall_ms()
      end
      queue:send(event)
    end
  end)
end

-- The urgent problems of a node are one incident, so only the first of them is sent.
local function collect_urgent_problems(settings)
  local send = new_direct_sender(settings)
  local active = {} -- set of the codes of the urgent problems
  local delivery
  local function deliver(event)
    if not send(event) then
      return
    end
    while not incidents.hand_over(event.details) do
      mk.task.sleep(settings.retry_ms)
    end
  end
  mk.on("health_change", function(ev)
    if not problems.is_urgent(ev) then
      return
    end
    if ev.resolved then
      active[ev.code] = nil
      return
    end
    local is_first = next(active) == nil
    local is_delivering = delivery and not delivery:is_done()
    active[ev.code] = true
    if is_first and not is_delivering then
      delivery =
        mk.task.spawn_daemon(deliver, events.describe_problem(ev, mk.info().id, UNRESOLVED))
    end
  end, HOOK)
end

-- Records the elections that replace a failed leader. A timeout counts only on the winner, because any
-- other node may merely have been cut off during a transfer.
local function collect_failovers(queue)
  local loss_reason
  mk.on("leader_lost", function(ev)
    loss_reason = ev.reason
  end, HOOK)
  mk.on("leader_elected", function(ev)
    local has_crashed = loss_reason == "exit_proof"
    local has_vanished = loss_reason == "timeout" and ev.is_self
    loss_reason = nil
    if has_crashed or has_vanished then
      local event = events.describe(ev)
      event.text = event.text .. ", because the previous leader failed"
      queue:send(event)
    end
  end, HOOK)
end

-- Starts recording the configured event types. keys.events is the key prefix for events, and
-- keys.trimmed is the key that stores the watermark.
function collector.start(settings, keys)
  local queue = mk.task.channel(QUEUE_SIZE)
  for _, kind in ipairs(settings.events) do
    if kind == "health_change" then
      collect_urgent_problems(settings)
    elseif kind == "quorum_lost" then
      collect_quorum_losses(settings, queue)
    elseif kind == "leader_elected" and settings.events == events.default_kinds then
      collect_failovers(queue) -- A planned election is reported only if the settings list the event.
    else
      collect(kind, queue)
    end
  end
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
