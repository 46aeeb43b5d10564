-- Delivers the events of notify.outbox to the receiver, and records the outcome of each. A Sender
-- does this for one period of leadership. Deliveries has the state that outlasts such a period.
local mk = require "moonkeeper"
local backoff = require "notify.backoff"
local direct = require "notify.direct"
local events = require "notify.events"
local outbox = require "notify.outbox"
local receiver = require "notify.receiver"

-- An event that is delayed for this long causes a health problem of that severity.
local WARNING_MS = 30000
local ERROR_MS = 600000
local RECHECK_MS = 1000 -- interval for checking the events that must wait; see notify.direct

---@class notify.Deliveries
---@field settings table
---@field keys notify.Keys
---@field rejected_events table See notify.dead_letters.
---@field given_up table Counter of the undelivered events.
---@field process string Identifies this node process to notify.backoff. It survives a reload.
---@field accepted table<string, true> IDs of events that were delivered but are not yet recorded as accepted.
---  They prevent a duplicate delivery if the leader's lease lapses and resumes in the same term,
---  and survive a reload.
---@field is_saved boolean Whether a reload has taken `accepted`, so that changes do not reach the new app.
local Deliveries = {}
Deliveries.__index = Deliveries

-- Reports a health problem if an event is delayed for too long. The problem lasts until the
-- receiver responds again, even if the event is abandoned.
local function report_delay(delay_ms, reason)
  if delay_ms < WARNING_MS then
    return
  end
  mk.health.report(events.DELIVERY_PROBLEM, {
    severity = delay_ms < ERROR_MS and "warning" or "error",
    cause = "notifications cannot be delivered: " .. reason,
    remedy = "Repair the receiver, or correct its url, headers or argv",
  })
end

--- Delivers the events, one at a time, while this node is the leader. An `item` is an entry of the
--- outbox: its `value` is the event, and `since_ms` is the time from which its delay counts.
---@class notify.Sender
---@field deliveries notify.Deliveries
---@field lead mk.Holder
---@field outbox notify.Outbox
---@field backoff notify.Backoff
---@field is_throttled boolean Whether the previous step had to wait for the rate limit.
---@field has_reopened boolean Whether the events that earlier senders saw rejected are pending again.
local Sender = {}
Sender.__index = Sender

function Sender:mark_accepted(item)
  if not self.outbox:close(item, "accepted") then
    return
  end
  self.backoff:reset()
  self.deliveries.accepted[item.value.id] = nil
  mk.log.info("notify: event delivered", { id = item.value.id, text = item.value.text })
end

function Sender:mark_rejected(item, reason)
  self.deliveries.rejected_events:add(item.value, reason, self.lead)
  self.outbox:close(item, "rejected")
  self.backoff:reset()
end

function Sender:give_up(item, reason)
  self.deliveries.given_up:add()
  report_delay(math.huge, reason) -- The event will never arrive, which is an error at once.
  mk.log.error("notify: giving up on event", { id = item.value.id, reason = reason })
  self.outbox:close(item, "given_up")
  self.backoff:reset()
end

-- Attempts one delivery and returns the delay before the next.
function Sender:deliver(item)
  local settings = self.deliveries.settings
  local event = item.value
  if not self.backoff:begin(event.id) then
    self:give_up(item, "repeated leader failures during delivery")
    return 0
  end
  local accepted, reason, after_ms, is_permanent = receiver.send(settings, event, self.lead.token)
  -- The acceptance is noted before the leadership is checked, because that check can end this task.
  self.deliveries.accepted[event.id] = accepted or nil
  if accepted and self.deliveries.is_saved then
    mk.emit("notify.accepted", { prefix = settings.prefix, id = event.id })
  end
  mk.unstable.lead.check(self.lead)
  if accepted or is_permanent then
    mk.health.clear(events.DELIVERY_PROBLEM)
  end
  if accepted then
    self:mark_accepted(item)
    return 0
  elseif is_permanent then
    self:mark_rejected(item, reason)
    return 0
  elseif mk.time.now_ms() - item.since_ms > settings.give_up_ms then
    self:give_up(item, reason)
    return 0
  end
  local wait_ms = self.backoff:failed(after_ms)
  report_delay(mk.time.now_ms() - item.since_ms + wait_ms, reason)
  mk.log.warn("notify: delivery failed", { id = event.id, reason = reason, retry_in_ms = wait_ms })
  return wait_ms
end

-- Returns the items that need not wait, and restarts the delay of the others.
local function defer_waiting(pending, must_wait)
  local due = {}
  for _, item in ipairs(pending) do
    if must_wait(item.value) then
      item.since_ms = mk.time.now_ms() -- The receiver is not to blame for this delay.
    else
      table.insert(due, item)
    end
  end
  return due
end

-- Delivers the first of the pending items, unless the backoff or the rate limit forbids it, or the
-- items must first be merged or separated. Returns the delay before the next step.
function Sender:deliver_next(pending, finished, must_wait)
  local pause_ms = self.backoff.until_ms - mk.time.cluster_time_ms() -- set by the previous leader
  if pause_ms > 0 then
    -- `lost` counts the attempts during which a leader has failed. The receiver is not to blame for
    -- those.
    if self.backoff.lost == 0 then
      report_delay(mk.time.now_ms() - pending[1].since_ms + pause_ms, "the last attempt has failed")
    end
    return pause_ms
  end
  local wait_ms = self.outbox:rate_delay_ms(finished)
  local was_throttled = self.is_throttled
  self.is_throttled = wait_ms > 0
  if self.is_throttled then
    return wait_ms
  end
  -- The events that have accumulated behind the rate limit are sent as one.
  if was_throttled and self.outbox:summarize(pending) then
    return 0
  end
  -- A summary can contain events that must wait by now. They become separate events again.
  if self.outbox:extract(pending[1], must_wait) then
    return 0
  end
  return self:deliver(pending[1])
end

-- Processes the oldest pending event. Returns the delay before the next step, or nil if idle.
function Sender:step()
  local pending, finished = self.outbox:sorted()
  for _, item in ipairs(pending) do
    if self.deliveries.accepted[item.value.id] then
      self:mark_accepted(item)
      return 0
    end
  end
  -- Some receivers reject every event while the URL is wrong, and it may have been corrected. All
  -- acceptances must be recorded by now, or an event could be resent after a later one.
  if not self.has_reopened and self.outbox:reopen_rejected(self.deliveries.rejected_events) then
    return 0
  end
  self.has_reopened = true
  self.outbox:trim(finished)
  if #pending == 0 then
    return nil
  end
  -- An event that announces a recovery must wait while the problem is back.
  local must_wait = direct.new_recovery_check()
  pending = defer_waiting(pending, must_wait)
  if #pending == 0 then
    return RECHECK_MS
  end
  return self:deliver_next(pending, finished, must_wait)
end

-- Delivers events whenever the outbox has changed. Does not return.
function Sender:deliver_forever(changed)
  while true do
    changed:wait()
    changed:clear()
    while self.outbox.synced do
      local wait_ms = self:step()
      if not wait_ms then
        break
      end
      mk.task.sleep(wait_ms)
    end
  end
end

-- Forgets the accepted IDs whose events the outbox no longer has as pending.
function Sender:forget_recorded_deliveries()
  for id in pairs(self.deliveries.accepted) do
    if not self.outbox:is_pending(id) then
      self.deliveries.accepted[id] = nil
    end
  end
end

--- Restores the state from before a reload, and arranges for the next one. Must be called by the
--- main chunk.
function Deliveries.open(settings, keys, rejected_events)
  local saved = mk.saved
  if not saved then
    saved = { accepted = {}, process = ("%x-%x"):format(mk.time.wall_ms(), math.random(1 << 31)) }
  end
  local self = setmetatable({
    settings = settings,
    keys = keys,
    rejected_events = rejected_events,
    process = saved.process,
    accepted = saved.accepted,
    is_saved = false,
  }, Deliveries)
  mk.on_reload(function()
    self.is_saved = true
    return saved
  end)
  -- A delivery can finish after a reload has saved the state. The old app then emits this event,
  -- which is queued for the hook of the new one.
  mk.on("notify.accepted", function(ev)
    if ev.payload.prefix == settings.prefix then
      self.accepted[ev.payload.id] = true
    end
  end, { name = "notify" })
  self.given_up =
    mk.metrics.counter("notify_given_up_total", nil, { help = "Number of undelivered events." })
  return self
end

--- Delivers events until the leadership ends.
function Deliveries:run(lead)
  local changed = mk.task.event()
  local sender = setmetatable({
    deliveries = self,
    lead = lead,
    outbox = outbox.new(lead, self.settings, self.keys),
    is_throttled = false,
    has_reopened = false,
  }, Sender)
  -- Wait for proposals that this node made before its lease lapsed.
  sender.outbox:barrier()
  sender.backoff = backoff.new(lead, self.settings, self.keys.attempt, self.process)
  mk.task.defer(function()
    sender.backoff:close()
  end)
  mk.task.spawn(function()
    sender.outbox:follow(changed, function()
      sender:forget_recorded_deliveries()
    end)
  end)
  sender:deliver_forever(changed)
end

return Deliveries
