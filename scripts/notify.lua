-- notify: delivers election, term, quorum, membership and health events, and changes to keys, to a
-- webhook or a program. See scripts/notify.md for settings, keys and guarantees.
--
-- Every node records the events that it observes under a deterministic key, and the first write
-- wins. The leader delivers each event and records the outcome:
--
--   pending -> accepted     the receiver acknowledged the event
--           -> summarized   the event was merged into a summary event
--           -> rejected     the receiver rejected the event permanently
--           -> given_up     delivery failed for give_up_ms
--
--   notify.events         event IDs and descriptions
--   notify.collector      recording of local events
--   notify.direct         messages that cannot wait for the log
--   notify.problems       selection and grouping of health problems
--   notify.incidents      messages and resolutions for each group
--   notify.cron_runs      failed runs of cron jobs, and their output
--   notify.outbox         replicated event queue
--   notify.backoff        replicated retry state
--   notify.receiver       webhook and program delivery
--   notify.forward        forwarding of changes to keys
--   notify.dead_letters   permanently rejected events
local mk = require "moonkeeper"
local outbox = require "notify.outbox"
local events = require "notify.events"
local collector = require "notify.collector"
local backoff = require "notify.backoff"
local dead_letters = require "notify.dead_letters"
local direct = require "notify.direct"
local forward = require "notify.forward"
local incidents = require "notify.incidents"
local receiver = require "notify.receiver"

-- An event that is delayed for this long causes a health problem of that severity.
local WARNING_MS = 30000
local ERROR_MS = 600000
local RECHECK_MS = 1000 -- interval for checking the events that must wait; see notify.direct

local settings = mk.config.declare({
  prefix = { type = "string", min = 1, default = "notify" },
  url = { type = "string", check = receiver.check_url },
  headers = { type = "table", values = { type = "string" }, check = receiver.check_headers },
  argv = { type = "table", min = 1, items = { type = "string" } },
  user = mk.unstable.job.fields({}, { "user" }).user,
  events = { type = "table", min = 1, items = { type = "string", one_of = events.kinds } },
  all_warnings = { type = "boolean", default = false },
  job_output = { type = "boolean", default = false },
  resolve_ms = { type = "integer", min = 0, default = 30000 },
  forward = {
    type = "table",
    default = {},
    unique = "name",
    items = {
      type = "table",
      fields = {
        name = { type = "string", required = true, format = "name", max = 48 },
        prefix = { type = "string", required = true, max = 1024 },
        max_bytes = { type = "integer", min = 1 },
        on_full = { type = "string", one_of = { "reject", "drop" } },
      },
    },
  },
  dead_letters = { type = "integer", min = 1, max = 1000, default = 100 },
  timeout_ms = { type = "integer", min = 1, default = 10000 },
  retry_ms = { type = "integer", min = 1, default = 1000 },
  retry_max_ms = { type = "integer", min = 1, default = 60000 },
  give_up_ms = { type = "integer", min = 1, default = 24 * 3600 * 1000 },
  rate_limit = { type = "integer", min = 1, default = 10 },
  window_ms = { type = "integer", min = 1, default = 60000 },
  keep = { type = "integer", min = 1, max = 10000, default = 500 },
}, { local_settings = { "url", "headers", "argv", "timeout_ms" } })
if (settings.url == nil) == (settings.argv == nil) then
  error("config: exactly one of url (a webhook) and argv (a program) is required", 0)
end
if settings.user and not settings.argv then
  error("config: user requires argv", 0)
end
mk.unstable.job.use_account(settings.user)
mk.unstable.job.declare_program("the delivery of notifications", settings)
if settings.keep < settings.rate_limit then
  error("config: keep must be at least rate_limit", 0)
end
if not settings.events then
  local is_forwarding = #settings.forward > 0
  settings.events = is_forwarding and {} or events.default_kinds
end
mk.unstable.job.claim(function()
  local claims = {}
  -- With one prefix, each app would deliver events of the other.
  if settings.events[1] then
    claims[1] = {
      title = ('the prefix "%s" for notifications'):format(settings.prefix),
      remedy = ('Give this app a different prefix, as in prefix = "notify-%s"'):format(
        mk.info().app
      ),
    }
  end
  for i, rule in ipairs(settings.forward) do
    claims[#claims + 1] = {
      title = ('the subscription "%s"'):format(rule.name),
      remedy = ("Change the setting forward[%d].name"):format(i),
    }
  end
  return claims
end)
local is_wanted = {} -- by event type
for _, kind in ipairs(settings.events) do
  is_wanted[kind] = true
end

---@class notify.Keys
---@field events string Prefix of the events.
---@field incidents string Prefix of the open incidents.
---@field trimmed string Key of the watermark, below which events have been deleted; see notify.outbox.
---@field attempt string Key of the retry state.
local keys = {
  events = settings.prefix .. "/events/",
  incidents = settings.prefix .. "/incidents/",
  trimmed = settings.prefix .. "/trimmed",
  attempt = settings.prefix .. "/attempt",
}
local rejected_events = dead_letters.new(settings)
forward.start(settings, rejected_events)
collector.start(settings, keys, is_wanted)
if is_wanted.health_change then
  incidents.start(keys)
end

-- The state that survives a reload. `process` identifies this node process to notify.backoff.
local saved = mk.saved
if not saved then
  saved = { accepted = {}, process = ("%x-%x"):format(mk.time.wall_ms(), math.random(1 << 31)) }
end
-- IDs of events that were delivered but are not yet recorded as accepted. They prevent a duplicate
-- delivery if the leader's lease lapses and resumes in the same term.
local accepted_here = saved.accepted
local is_saved = false -- true once a reload has taken `saved`, so that later changes do not reach the new app

mk.on_reload(function()
  is_saved = true
  return saved
end)

-- A delivery can finish after a reload has saved the state. The old app then emits this event, which is
-- queued for the hook of the new one.
mk.on("notify.accepted", function(ev)
  if ev.payload.prefix == settings.prefix then
    accepted_here[ev.payload.id] = true
  end
end, { name = "notify" })

local given_up =
  mk.metrics.counter("notify_given_up_total", nil, { help = "Number of undelivered events." })

-- Reports a health problem if an event is delayed for too long. The problem lasts until the receiver responds
-- again, even if the event is abandoned.
local function report_delay(delay_ms, reason)
  if delay_ms < WARNING_MS then
    return
  end
  -- In a reason that release 0.6 has stored, a space and the output of the program follow the exit code. That
  -- output can contain secrets.
  local public_reason = reason:match "^(exit code %w+) " or reason
  mk.health.report(events.DELIVERY_PROBLEM, {
    severity = delay_ms < ERROR_MS and "warning" or "error",
    cause = "notifications cannot be delivered: " .. public_reason,
    remedy = "Repair the receiver, or correct its url, headers or argv",
  })
end

--- Delivers the events, one at a time, while this node is the leader. An `item` is an entry of the outbox:
--- its `value` is the event, and `since_ms` is the time from which its delay counts.
---@class notify.Sender
---@field lead mk.Holder
---@field outbox notify.Outbox
---@field backoff notify.Backoff
---@field is_throttled boolean Whether the previous step had to wait for the rate limit.
local Sender = {}
Sender.__index = Sender

function Sender:mark_accepted(item)
  if not self.outbox:close(item, "accepted") then
    return
  end
  self.backoff:reset()
  accepted_here[item.value.id] = nil
  mk.log.info("notify: event delivered", { id = item.value.id, text = item.value.text })
end

function Sender:mark_rejected(item, reason)
  rejected_events:add(item.value, reason, self.lead)
  self.outbox:close(item, "rejected")
  self.backoff:reset()
end

function Sender:give_up(item, reason)
  given_up:add()
  report_delay(math.huge, reason) -- The event will never arrive, which is an error at once.
  mk.log.error("notify: giving up on event", { id = item.value.id, reason = reason })
  self.outbox:close(item, "given_up")
  self.backoff:reset()
end

-- Attempts one delivery and returns the delay before the next.
function Sender:deliver(item)
  local event = item.value
  if not self.backoff:begin(event.id) then
    self:give_up(item, "repeated leader failures during delivery")
    return 0
  end
  local accepted, reason, after_ms, is_permanent = receiver.send(settings, event, self.lead.token)
  -- The acceptance is noted before the leadership is checked, because that check can end this task.
  accepted_here[event.id] = accepted or nil
  if accepted and is_saved then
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
local function select_due(pending, must_wait)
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

-- Processes the oldest pending event. Returns the delay before the next step, or nil if idle.
function Sender:step()
  local pending, finished = self.outbox:sorted()
  for _, item in ipairs(pending) do
    if accepted_here[item.value.id] then
      self:mark_accepted(item)
      return 0
    end
  end
  self.outbox:trim(finished)
  if #pending == 0 then
    return nil
  end
  -- An event that announces a recovery must wait while the problem is back.
  local must_wait = direct.new_recovery_check()
  pending = select_due(pending, must_wait)
  if #pending == 0 then
    return RECHECK_MS
  end
  local pause_ms = self.backoff.until_ms - mk.time.cluster_time_ms() -- set by the previous leader
  if pause_ms > 0 then
    -- `lost` counts the attempts during which a leader has failed. The receiver is not to blame for those.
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

-- Removes the IDs from accepted_here whose events the outbox no longer has as pending.
function Sender:forget_recorded_deliveries()
  for id in pairs(accepted_here) do
    if not self.outbox:is_pending(id) then
      accepted_here[id] = nil
    end
  end
end

mk.while_leader("notify", function(lead)
  -- Nodes protect the keys under the default prefix by themselves.
  if settings.prefix ~= "notify" then
    assert(mk.kv.protect(settings.prefix .. "/"))
  end
  mk.task.spawn(rejected_events.monitor, rejected_events)
  if not settings.events[1] then
    return -- The app only forwards changes to keys.
  end
  mk.task.defer(function()
    mk.health.clear(events.DELIVERY_PROBLEM)
  end)
  if is_wanted.health_change then
    mk.task.spawn(incidents.track, lead, settings, keys)
  end
  local changed = mk.task.event()
  local sender = setmetatable({
    lead = lead,
    outbox = outbox.new(lead, settings, keys),
    is_throttled = false,
  }, Sender)
  -- Wait for proposals that this node made before its lease lapsed.
  sender.outbox:barrier()
  sender.backoff = backoff.new(lead, settings, keys.attempt, saved.process)
  mk.task.defer(function()
    sender.backoff:close()
  end)
  mk.task.spawn(function()
    sender.outbox:follow(changed, function()
      sender:forget_recorded_deliveries()
    end)
  end)
  sender:deliver_forever(changed)
end, { interruptible = true })
