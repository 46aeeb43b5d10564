-- Many receivers show only the text of a message, so the text of a summary must not hide an error.
local t = require "moonkeeper.test"
local notices = require "lib.notices"

t.requires "sim"

local WINDOW_MS = 5000

local function event(kind, node, text, details)
  return { event = kind, observed_by = node, text = text, details = details or {} }
end

local function problem(subject, severity, text)
  local details = { code = "app_report", subject = subject, severity = severity }
  return event("health_change", "n1", text or subject, details)
end

local function resolution(subject)
  local resolved = problem(subject, "error", subject .. " resolved")
  resolved.details.resolved = true
  return resolved
end

local function notice(text)
  return event("singleton_failover", "n1", text)
end

-- Adds the events to the outbox.
local function record(c, events)
  for _, value in ipairs(events) do
    value.id = value.id or ("e%d"):format(math.random(1 << 40))
    value.term, value.state, value.observed_ms = 1, "pending", 1 << 50
    t.ok(c:propose("kv", "set", { key = "own/events/" .. value.id, value = value }))
  end
end

-- Returns a cluster that has just reached its rate limit.
local function start(nodes_count)
  local settings =
    { prefix = "own", events = { "member_added" }, rate_limit = 1, window_ms = WINDOW_MS }
  local c = notices.cluster("sim", settings, { n = nodes_count })
  c:http_server(notices.URL)
  c:start()
  c:wait_leader()
  c:run_for(500)
  record(c, { notice "first" })
  c:run_for(500)
  return c
end

-- Returns the texts without the cluster's name, and the messages, after the first.
local function receive(c)
  c:run_for(4 * WINDOW_MS)
  local texts, messages = {}, { table.unpack(notices.received(c), 2) }
  for i, message in ipairs(messages) do
    texts[i] = message.text:match "^%b[] (.*)"
  end
  return texts, messages
end

local function deliver(events)
  local c <close> = start(1)
  record(c, events)
  return receive(c)
end

t.it("a summary shows the first line of each problem and quorum loss", function()
  local texts, messages = deliver {
    problem("a", "error", "a failed\ntraceback"),
    problem("b", "warning"),
    problem("c", "critical"),
    event("quorum_lost", "n2", "n2 lost quorum"),
    notice "moved",
  }
  t.eq(texts, { "5 events, most recent: moved\n- a failed\n- c\n- n2 lost quorum\n- b" })
  local part = messages[1].events[1]
  t.eq(part, { id = part.id, text = "a failed\ntraceback", time_ms = 1 << 50 })
end)

t.it("a summary shows which of them have ended within it", function()
  local texts = deliver {
    resolution "a",
    problem("a", "error"),
    problem("b", "error", "b once"),
    resolution "b",
    problem("b", "error", "b again"),
    event("quorum_lost", "n1", "n1 lost quorum"),
    event("quorum_lost", "n2", "n2 lost quorum"),
    event("quorum_lost", "n3", "n3 lost quorum"),
    event("quorum_regained", "n1", "n1 regained quorum"),
    event("member_removed", "n1", "n3 was removed", { id = "n3" }),
  }
  t.eq(texts, {
    [[
10 events, most recent: n3 was removed
- a
- b again
- n2 lost quorum
- (ended) b once
- (ended) n1 lost quorum
- (ended) n3 lost quorum]],
  })
end)

t.it("a summary shows the recoveries from the alarms of earlier messages", function()
  local texts = deliver {
    problem("a", "warning"),
    resolution "a",
    resolution "b",
    event("quorum_regained", "n1", "n1 regained quorum"),
    notice "moved",
  }
  t.eq(texts, { "5 events, most recent: moved\n- b resolved\n- n1 regained quorum\n- (ended) a" })
end)

t.it("warnings displace no error from a summary", function()
  local events = {}
  for i = 1, 22 do
    events[i] = problem("w" .. i, "warning")
  end
  table.insert(events, problem("a", "error"))
  table.insert(events, resolution "a")
  t.match(
    deliver(events)[1],
    "resolved\n%- %(ended%) a\n%- w1\n.*\n%- w20\nand 2 more warnings or recoveries$"
  )
end)

t.it("a text that is not UTF-8 is delivered, alone and in a summary", function()
  t.eq(deliver { problem("caf\xE9", "error") }, { "caf?" })
  local texts, messages = deliver { problem("caf\xE9", "error"), notice "moved" }
  t.eq({ texts[1], messages[1].events[1].text }, { "2 events, most recent: moved\n- caf?", "caf?" })
end)

t.it("a summary shows 20 errors, and counts the rest", function()
  local events = {}
  for i = 1, 22 do
    events[i] = problem("job" .. i, "error")
  end
  t.match(deliver({ table.unpack(events, 1, 20) })[1], "\n%- job20$")
  table.insert(events, resolution "job1")
  t.match(
    deliver(events)[1],
    "resolved\n%- job2\n.*\n%- job21\nand 2 more errors or quorum losses$"
  )
end)

t.it("an error after the first 100 events is shown in the next summary", function()
  local events = {}
  for i = 1, 110 do
    events[i] = i == 105 and problem("late", "error") or notice(tostring(i))
  end
  t.eq(deliver(events), { "100 events, most recent: 100", "10 events, most recent: 110\n- late" })
end)

t.it("a summary of release 0.9 is delivered, and hides no later error", function()
  local old = event("summary", "n1", "150 events, most recent: x")
  old.count, old.events = 150, { { id = "x", text = "x", time_ms = 1 } }
  local texts, messages = deliver { old, problem("a", "error"), notice "moved" }
  t.eq(texts, { old.text, "2 events, most recent: moved\n- a" })
  t.eq({ messages[1].count, messages[1].events }, { 150, old.events })
end)

t.it("a quorum loss is not shown as ended if its recovery has to wait", function()
  local c <close> = start(3)
  local follower = c:node(c:wait_leader().id % 3 + 1)
  c:http_server(notices.URL, { status = 503 })
  record(c, {
    event("quorum_lost", tostring(follower), "lost"),
    event("quorum_regained", tostring(follower), "regained"),
    notice "moved",
  })
  c:run_for(WINDOW_MS)
  c:crash(follower.id, { host = true })
  local texts = receive(c)
  t.eq(texts[1], "3 events, most recent: moved\n- (ended) lost")
  t.eq(texts[#texts], "2 events, most recent: moved\n- lost")
end, { timeout_ms = 120000 })
