-- notify: delivers election, term, quorum, membership and health events, and changes to keys, to a
-- webhook or a program. See scripts/notify.md for settings, keys and guarantees.
--
-- Every node records the events that it observes under a deterministic key, and the first write
-- wins. The leader delivers each event and records the outcome:
--
--   pending -> accepted     the receiver acknowledged the event
--           -> summarized   the event was merged into a summary event
--           -> rejected     the receiver rejected the event; see Outbox:reopen_rejected()
--           -> given_up     delivery failed for give_up_ms
--
--   notify.events         event IDs and descriptions
--   notify.collector      recording of local events
--   notify.direct         messages that cannot wait for the log
--   notify.problems       selection and grouping of health problems
--   notify.incidents      messages and resolutions for each group
--   notify.cron_runs      failed runs of cron jobs, and their output
--   notify.outbox         replicated event queue
--   notify.deliveries     delivery of that queue by the leader
--   notify.backoff        replicated retry state
--   notify.receiver       webhook and program delivery
--   notify.forward        forwarding of changes to keys
--   notify.dead_letters   permanently rejected events
local mk = require "moonkeeper"
local events = require "notify.events"
local collector = require "notify.collector"
local dead_letters = require "notify.dead_letters"
local Deliveries = require "notify.deliveries"
local forward = require "notify.forward"
local incidents = require "notify.incidents"
local receiver = require "notify.receiver"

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
  mk.unstable.config.reject("exactly one of url (a webhook) and argv (a program) is required")
end
if settings.user and not settings.argv then
  mk.unstable.config.reject("user requires argv")
end
mk.unstable.job.use_account(settings.user)
mk.unstable.job.declare_program("the delivery of notifications", settings)
if settings.keep < settings.rate_limit then
  mk.unstable.config.reject("keep must be at least rate_limit")
end
if not settings.events then
  local is_forwarding = #settings.forward > 0
  settings.events = is_forwarding and {} or events.default_kinds
end

local function list_claims()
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
end
mk.unstable.job.claim(list_claims)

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

local deliveries = Deliveries.open(settings, keys, rejected_events)

-- `kv export` and `kv import` skip these keys.
mk.unstable.health.publish("key_prefixes", { settings.prefix .. "/" })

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
  deliveries:run(lead)
end, { interruptible = true })
