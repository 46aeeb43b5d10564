-- An operator acts on the last message, so it must be true, in notify and in the event history.
local t = require "moonkeeper.test"
local successors = require "moonkeeper.util.successors"
local notices = require "lib.notices"

t.requires "sim"

local LONG = { timeout_ms = 900000 }
local EVENTS = 'return require("moonkeeper.core").request "events"'
local QUORUM = { "quorum_lost", "quorum_regained" }
local QUICK = { retry_ms = 500, retry_max_ms = 4000, resolve_ms = 4000, window_ms = 5000 }

-- Returns a cluster, a follower, and the receiver. The receiver fails the requests of a node for
-- which is_down(node) is true, and lists the other events in `log`, including those in summaries.
local function start(settings, options)
  local config = { url = notices.URL }
  for _, source in ipairs { QUICK, settings } do
    for name, value in pairs(source) do
      config[name] = value
    end
  end
  options = options or {}
  options.scripts = { { name = "notify", script = "bundled:notify", config = config } }
  local c = t.cluster(options)
  local receiver = { log = {} }
  function receiver.is_down()
    return false
  end
  c:http_server(notices.URL, function(node, request)
    if receiver.is_down(node) then
      return { status = 503 }
    end
    local body = require("moonkeeper").json.decode(request.body)
    for _, event in ipairs(body.events or { body }) do
      table.insert(receiver.log, event)
    end
    return { status = 200 }
  end)
  c:start()
  local leader = c:wait_leader().id
  c:run_for(2000)
  return c, leader % #c:nodes() + 1, receiver
end

local function quorum_messages(receiver, id)
  local words = {}
  for _, event in ipairs(receiver.log) do
    words[#words + 1] = event.text:match(("n%d (%%a+) quorum"):format(id))
  end
  return table.concat(words, " ")
end

local function problem_messages(receiver)
  local lines = {}
  for _, event in ipairs(receiver.log) do
    local details = event.details
    if details and details.code and details.code ~= "peer_unreachable" then
      table.insert(lines, details.code .. (details.resolved and " resolved" or ""))
    end
  end
  return lines
end

local function isolate_for(c, id, ms)
  c:isolate(id)
  c:run_for(ms)
  c:connect(id)
end

t.describe("the messages about a quorum [slow]", function()
  for _, outage_ms in ipairs { 12000, 25000 } do
    t.it(("stay in order after %d ms without any network"):format(outage_ms), function()
      local c <close>, id, receiver = start { events = QUORUM, retry_max_ms = 60000 }
      function receiver.is_down(node)
        return c:is_isolated(node.id)
      end
      isolate_for(c, id, outage_ms)
      c:run_for(20000)
      t.eq(quorum_messages(receiver, id), "lost regained")
    end, LONG)
  end

  t.it("end with one recovery if the host reboots", function()
    local c <close>, id, receiver = start { events = QUORUM }
    c:isolate(id)
    c:run_for(10000)
    for _ = 1, 2 do
      c:crash(id, { host = true })
      c:connect(id)
      c:restart(id)
      c:run_for(5000)
      t.eq(quorum_messages(receiver, id), "lost regained")
    end
  end, LONG)

  -- A request of the previous process could otherwise record the loss after the recovery.
  t.it("include a loss that a reboot has interrupted, before its recovery", function()
    local c <close>, id, receiver = start { events = QUORUM }
    function receiver.is_down(node)
      return c:is_isolated(node.id)
    end
    c:isolate(id)
    c:run_for(10000)
    c:crash(id, { host = true })
    c:connect(id)
    c:restart(id)
    c:run_for(5000)
    t.eq(quorum_messages(receiver, id), "lost regained")
  end, LONG)

  t.it("end with the removal of a host that does not return", function()
    local c <close>, id, receiver = start { events = { "member_removed", table.unpack(QUORUM) } }
    c:isolate(id)
    c:run_for(10000)
    c:crash(id, { host = true })
    t.ok(c:remove(id))
    c:run_for(5000)
    t.eq(quorum_messages(receiver, id), "lost")
    local last = receiver.log[#receiver.log]
    t.match(last.text, ("n%d was removed, which ends its quorum alarms"):format(id))
  end, LONG)

  t.it("include the recovery of a node that cannot write", function()
    local c <close>, id, receiver = start { events = QUORUM, prefix = "own" }
    c:disk(id, "full")
    c:run_until(function()
      c:propose("kv", "set", { key = "filler", value = ("x"):rep(30000) }, { timeout_ms = 100 })
      return t.ok(c:node(id):status()).disk.full
    end, 10000, "the disk is full")
    isolate_for(c, id, 10000)
    c:run_for(15000)
    t.eq(quorum_messages(receiver, id), "lost regained")
  end, LONG)

  t.it("include a loss that a reload has interrupted", function()
    local c <close>, id, receiver = start { events = QUORUM }
    local is_down = true
    function receiver.is_down()
      return is_down
    end
    c:isolate(id)
    c:run_for(10000)
    t.ok(c:reload(id, { force = true }))
    is_down = false
    c:run_for(5000)
    t.eq(quorum_messages(receiver, id), "lost")
  end, LONG)

  t.it("include a second loss within the window, when that ends", function()
    local c <close>, id, receiver = start { events = QUORUM, window_ms = 30000 }
    isolate_for(c, id, 10000)
    c:run_for(3000)
    c:isolate(id)
    c:run_for(10000)
    t.eq(quorum_messages(receiver, id), "lost regained")
    c:run_for(20000)
    t.eq(quorum_messages(receiver, id), "lost regained lost")
  end, LONG)

  t.it("do not end with a recovery that a second loss has overtaken", function()
    local c <close>, id, receiver = start { events = QUORUM }
    function receiver.is_down(node)
      return node.id ~= id
    end
    isolate_for(c, id, 10000)
    c:run_for(3000)
    c:isolate(id)
    c:run_for(10000)
    function receiver.is_down()
      return false
    end
    c:run_for(10000)
    t.eq(quorum_messages(receiver, id), "lost lost")
    c:connect(id)
    c:run_for(10000)
    t.eq(quorum_messages(receiver, id), "lost lost regained regained")
  end, LONG)

  t.it("do not end with such a recovery in a summary", function()
    local c <close>, id, receiver = start { events = QUORUM, rate_limit = 1, window_ms = 40000 }
    local function has_summary()
      for _, event in pairs(notices.logged(c)) do
        if event.event == "summary" then
          return true
        end
      end
    end
    isolate_for(c, id, 10000)
    c:run_for(2000)
    isolate_for(c, id, 10000)
    function receiver.is_down(node)
      return node.id ~= id
    end
    c:run_until(has_summary, 60000, "the events are summarized")
    c:isolate(id)
    c:run_for(15000)
    function receiver.is_down()
      return false
    end
    c:run_for(10000)
    t.eq(quorum_messages(receiver, id), "lost lost lost")
    c:connect(id)
    c:run_for(90000)
    t.match(quorum_messages(receiver, id), "^lost lost lost regained regained regained$")
  end, LONG)

  t.it("are recorded although an event of the same term has been deleted", function()
    local events = { "leader_elected", table.unpack(QUORUM) }
    local c <close>, id, receiver =
      start { events = events, keep = 1, rate_limit = 1, window_ms = 1 }
    for _ = 1, 2 do
      isolate_for(c, id, 10000)
      c:run_for(3000)
    end
    t.eq(quorum_messages(receiver, id), "lost regained lost regained")
  end, LONG)
end)

t.describe("a problem that the node sends itself [slow]", function()
  local function stall(c, id, ms)
    c:disk(id, "stall", { ms = ms })
    c:propose("kv", "set", { key = "k", value = 1 })
    c:run_for(ms)
  end

  t.it("is resolved after a reboot, although no leader has heard of it", function()
    local c <close>, id, receiver = start { events = { "health_change" } }
    c:isolate(id)
    c:disk(id, "stall", { ms = 60000 })
    c:run_for(12000)
    t.eq(problem_messages(receiver), { "disk_stalled" })
    c:crash(id, { host = true })
    c:disk(id, "ok")
    c:connect(id)
    c:restart(id)
    c:run_for(15000)
    t.eq(problem_messages(receiver), { "disk_stalled", "disk_stalled", "disk_stalled resolved" })
  end, LONG)

  t.it("is sent by the leader if it ends before the receiver accepts it", function()
    local c <close>, id, receiver = start { events = { "health_change" } }
    function receiver.is_down(node)
      return node.id == id
    end
    stall(c, id, 12000)
    c:run_for(12000)
    t.eq(problem_messages(receiver), { "disk_stalled", "disk_stalled resolved" })
  end, LONG)

  t.it("is not followed by the resolution of its previous occurrence", function()
    local c <close>, id, receiver = start { events = { "health_change" } }
    function receiver.is_down(node)
      return node.id ~= id
    end
    stall(c, id, 12000)
    c:run_for(12000)
    c:disk(id, "stall", { ms = 60000 })
    c:run_for(12000)
    function receiver.is_down()
      return false
    end
    c:run_for(10000)
    t.eq(problem_messages(receiver), { "disk_stalled", "disk_stalled" })
  end, LONG)
end)

t.it("a successor follows a chain of codes, and has a related subject", function()
  local function is_successor(later, earlier)
    local function parse(text)
      local code, subject = text:match "^(%S+) ?(.*)$"
      return { code = code, subject = subject }
    end
    return successors.find(parse(earlier), successors.index { parse(later) })[1] ~= nil
  end
  t.ok(is_successor("disk_full", "disk_low inodes"))
  t.ok(is_successor("app_failed a", "hook_lag a/commit/x"))
  t.ok(is_successor("hook_failing a/commit/x", "script_error a"))
  t.eq(is_successor("disk_low", "disk_full"), false)
  t.eq(is_successor("hook_failing ab/commit/x", "script_error a"), false)
  t.eq(is_successor("hook_failing a/commit/x", "hook_lag a/commit/y"), false)
  t.eq(is_successor("disk_full", "a_code_of_a_later_release"), false)
end)

t.describe("a problem that turns into another [slow]", function()
  t.it("is not resolved while the disk is full", function()
    local c <close>, id, receiver = start { events = { "health_change" } }
    c:disk(id, "full", { bytes = 1000 })
    c:run_until(function()
      return problem_messages(receiver)[1]
    end, 10000, "the warning is sent")
    c:run_until(function()
      c:propose("kv", "set", { key = "filler", value = ("x"):rep(30000) }, { timeout_ms = 100 })
      return t.ok(c:node(id):status()).disk.full
    end, 10000, "the disk is full")
    c:run_for(20000)
    t.eq(problem_messages(receiver), { "disk_low", "disk_full" })
    c:disk(id, "ok")
    c:run_for(20000)
    t.eq(
      problem_messages(receiver),
      { "disk_low", "disk_full", "disk_low resolved", "disk_full resolved" }
    )
  end, LONG)

  local function history(c, app)
    local lines = {}
    for _, event in ipairs(t.ok(c:node(1):eval(EVENTS)).events) do
      if event.source == "health" and event.app == app then
        table.insert(lines, event.code .. (event.kind == "problem_resolved" and " resolved" or ""))
      end
    end
    return lines
  end

  local function start_hook()
    local c, _, receiver = start(
      { events = { "health_change" }, all_warnings = true },
      { n = 1, event_history = true }
    )
    c:allow_errors "the hook is broken"
    t.ok(c:deploy("app", "tests/scenarios/scripts/breakable_hook.lua", { trial_ms = 0 }))
    return c, receiver
  end

  local function set_broken(c, value)
    t.ok(c:propose("kv", "set", { key = "broken", value = value }))
  end

  t.it("is resolved together with its successor", function()
    local c <close>, receiver = start_hook()
    set_broken(c, true)
    c:run_for(40000)
    t.eq(history(c, "app"), { "script_error", "hook_failing" })
    t.eq(problem_messages(receiver), { "script_error", "hook_failing" })
    t.eq(
      c:node(1):query("kv", "get", { key = "resolved/script_error" }).value,
      true,
      "hooks are told at once"
    )
    set_broken(c, false)
    c:run_for(40000)
    local expected =
      { "script_error", "hook_failing", "hook_failing resolved", "script_error resolved" }
    t.eq(problem_messages(receiver), expected)
    local recorded = history(c, "app")
    table.sort(recorded)
    table.sort(expected)
    t.eq(recorded, expected)
  end, LONG)

  t.it("does not wait for an app that has failed on another node", function()
    local c <close>, id, receiver = start { events = { "health_change" } }
    local reporter = id % 3 + 1
    c:allow_errors "broken"
    t.ok(c:deploy("app", "tests/scenarios/scripts/reporter.lua", { trial_ms = 0 }))
    t.ok(c:propose("kv", "set", { key = "problem/n" .. reporter, value = "error" }))
    t.ok(c:propose("kv", "set", { key = "unloadable/n" .. id, value = true }))
    c:stop(id)
    c:restart(id)
    c:run_for(10000)
    t.ok(c:propose("kv", "delete", { key = "problem/n" .. reporter }))
    c:run_for(15000)
    t.match(table.concat(problem_messages(receiver), ", "), "app_not_deployed.*app_report resolved")
  end, LONG)

  t.it("does not wait for the problem of another app", function()
    local c <close>, receiver = start_hook()
    set_broken(c, true)
    c:allow_errors "once"
    t.ok(
      c:deploy(
        "other",
        "tests/scenarios/scripts/breakable_hook.lua",
        { config = { once = true }, trial_ms = 0 }
      )
    )
    c:run_for(140000)
    t.eq(history(c, "other"), { "script_error", "script_error resolved" })
    t.eq(problem_messages(receiver)[4], "script_error resolved")
  end, LONG)
end)
