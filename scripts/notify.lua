-- notify: what happens to the cluster is told to a webhook or to a program: elections, terms, the quorum,
-- members. Settings, keys and promises are in scripts/README.md.
--
-- Every node puts what it hears of into the log, under a key that all of them agree on: whoever is first
-- counts. The leader tells it on, and puts into the log that it was accepted:
--
--   pending -> accepted            the receiver has it
--           -> summed              it is part of a summary, which is an event of its own
--           -> given_up            nobody accepted it for give_up_ms
--
-- Here are the settings, and how the leader tells. notify/hearing.lua puts into the log what
-- notify/events.lua has words for; notify/book.lua is what the log has; notify/receiver.lua sends it, and
-- notify/pace.lua says when.
local mk = require "moonkeeper"
local book = require "notify.book"
local events = require "notify.events"
local hearing = require "notify.hearing"
local pace = require "notify.pace"
local receiver = require "notify.receiver"

local settings = mk.config.declare {
  prefix = { type = "string", min = 1, default = "notify" },
  url = { type = "string", check = receiver.check_url },
  headers = { type = "table", values = { type = "string" }, check = receiver.check_headers },
  argv = { type = "table", min = 1, items = { type = "string" } },
  events = { type = "table", min = 1, default = events.kinds,
    items = { type = "string", one_of = events.kinds } },
  timeout_ms = { type = "integer", min = 1, default = 10000 },
  retry_ms = { type = "integer", min = 1, default = 1000 },
  retry_max_ms = { type = "integer", min = 1, default = 60000 },
  give_up_ms = { type = "integer", min = 1, default = 24 * 3600 * 1000 },
  most = { type = "integer", min = 1, default = 10 },
  window_ms = { type = "integer", min = 1, default = 60000 },
  keep = { type = "integer", min = 1, max = 10000, default = 500 },
}
if (settings.url == nil) == (settings.argv == nil) then
  error("config: either url (a webhook) or argv (a program) is needed, and not both", 0)
end
if settings.keep < settings.most then error("config: keep must be at least as much as most", 0) end

local keys = { events = settings.prefix .. "/events/", trimmed = settings.prefix .. "/trimmed",
  attempt = settings.prefix .. "/attempt" }
hearing.start(settings, keys)

-- Ids of what somebody accepted from this node, and is not in the log yet. A leader whose lease lapses in
-- between, and who leads on in the same term, must not send it again.
local saved = mk.saved
  or { accepted = {}, process = ("%x-%x"):format(mk.time.wall_ms(), math.random(1 << 31)) }
local accepted_here = saved.accepted
local is_saved = false -- what is accepted from now on is news to the generation that takes over

mk.on_reload(function()
  is_saved = true
  return saved
end)

-- What was told to a hook after that waits for the one that takes its place.
mk.on("notify.accepted", function(ev)
  if ev.payload.prefix == settings.prefix then accepted_here[ev.payload.id] = true end
end, { name = "notify" })

local given_up = mk.metrics.counter("notify_given_up_total", nil, { help = "Events that nobody was told." })

local Teller = {}
Teller.__index = Teller

function Teller:close_accepted(item)
  if not self.book:close(item, "accepted") then return end
  self.pace:succeeded()
  accepted_here[item.value.id] = nil
  mk.log.info("notify: told", { id = item.value.id, text = item.value.text })
end

function Teller:give_up(item, why)
  given_up:add()
  mk.log.error("notify: given up", { id = item.value.id, why = why })
  self.book:close(item, "given_up")
  self.pace:succeeded()
end

-- Returns how long to wait before the next.
function Teller:tell(item)
  local event = item.value
  if not self.pace:begin(event.id) then
    self:give_up(item, "leaders were lost while they told it")
    return 0
  end
  local accepted, why, after_ms = receiver.send(settings, event, self.lead.token)
  accepted_here[event.id] = accepted or nil
  if accepted and is_saved then mk.emit("notify.accepted", { prefix = settings.prefix, id = event.id }) end
  self.lead:check()
  if accepted then
    self:close_accepted(item)
    return 0
  elseif mk.time.now_ms() - item.since_ms > settings.give_up_ms then
    self:give_up(item, why)
    return 0
  end
  local wait_ms = self.pace:failed(after_ms)
  mk.log.warn("notify: not accepted", { id = event.id, why = why, again_ms = wait_ms })
  return wait_ms
end

-- Tell the oldest. Returns how long to wait before the next; nil: there is none.
function Teller:step()
  local pending, over = self.book:sorted()
  for _, item in ipairs(pending) do
    if accepted_here[item.value.id] then
      self:close_accepted(item)
      return 0
    end
  end
  self.book:trim(over)
  if #pending == 0 then return nil end
  local pause_ms = self.pace.until_ms - mk.time.cluster_time_ms() -- of the leader before
  if pause_ms > 0 then return pause_ms end
  local wait_ms, held = self.book:budget_ms(over), self.held
  self.held = wait_ms > 0
  if self.held then return wait_ms end
  if held and #pending > 1 then
    self.book:sum_up(pending)
    return 0
  end
  return self:tell(pending[1])
end

mk.while_leader("notify", function(lead)
  if settings.prefix ~= "notify" then assert(mk.kv.protect(settings.prefix .. "/")) end
  local changed = mk.task.event()
  local teller = setmetatable({ lead = lead, book = book.new(lead, settings, keys),
    held = false, -- as many were told as may be: what waits now is summed up
  }, Teller)
  -- What this node proposed before its lease lapsed counts.
  teller.book:barrier()
  teller.pace = pace.new(lead, settings, keys.attempt, saved.process)
  mk.task.defer(function() teller.pace:close() end)
  lead:spawn(function()
    teller.book:follow(changed, function()
      for id in pairs(accepted_here) do
        if not teller.book:is_pending(id) then accepted_here[id] = nil end
      end
    end)
  end)
  while true do
    changed:wait()
    changed:clear()
    while teller.book.synced do
      local wait_ms = teller:step()
      if not wait_ms then break end
      mk.task.sleep(wait_ms)
    end
  end
end)
