-- With its default settings, bundled:notify sends one message and one resolution per incident.
local t = require "moonkeeper.test"
local notices = require "lib.notices"

t.requires "sim"

local HOUR_MS = 3600000
local MIDNIGHT_MS = 1704067200000
local LONG = { timeout_ms = HOUR_MS }

local function start(settings, options)
  settings.url = notices.URL
  local c = t.cluster(options or {})
  c:http_server(notices.URL)
  c:start()
  t.ok(c:deploy("notify", "bundled:notify", { config = settings, trial_ms = 0 }))
  t.ok(c:deploy("app", "tests/scenarios/scripts/reporter.lua", { trial_ms = 0 }))
  return c, c:wait_leader().id
end

local function set_problem(c, id, severity)
  local args = { key = "problem/n" .. id, value = severity }
  t.ok(c:propose("kv", severity and "set" or "delete", args))
end

-- Runs the cluster, and returns a short description of each message so far.
local function sent_after(c, ms)
  c:run_for(ms)
  local sent = {}
  for i, notice in ipairs(notices.received(c)) do
    local details = notice.details
    sent[i] = notice.event
    if details.code then
      sent[i] = details.code .. " " .. (details.resolved and "resolved" or details.severity)
    end
  end
  return sent
end

local OPEN = { "app_report error" }
local CLOSED = { "app_report error", "app_report resolved" }

t.it("a message names the cluster and the node", function()
  local c <close> = start({}, { n = 1 })
  set_problem(c, 1, "error")
  t.eq(sent_after(c, 5000), OPEN)
  local cluster = c:node(1):eval "return mk.info().cluster"
  t.eq(notices.received(c)[1].text, ('[%s] n1: error: app "app": broken'):format(cluster))
  t.match(c:http_requests(notices.URL)[1].body, '"node":"n1"')
end)

t.describe("an incident [slow]", function()
  t.it("stays one while its problem and the leadership move", function()
    local c <close> = start {}
    for id = 1, 3 do
      set_problem(c, id, "error")
      t.eq(sent_after(c, 5000), OPEN)
      set_problem(c, id, nil)
      t.ok(c:transfer())
      t.eq(sent_after(c, 20000), OPEN)
    end
    t.ok(c:transfer())
    t.eq(sent_after(c, 15000), CLOSED)
    t.eq(t.ok(c:query("kv", "list", { prefix = "notify/incidents/" })).items, {})
  end, LONG)

  t.it("is not resolved while the node that reported it is away", function()
    local c <close>, leader = start {}
    local follower = leader % 3 + 1
    set_problem(c, leader, "error")
    t.eq(sent_after(c, 5000), OPEN)
    set_problem(c, follower, "error")
    set_problem(c, leader, nil)
    c:run_for(3000)
    t.ok(c:drain(follower))
    c:stop(follower)
    set_problem(c, follower, nil)
    t.eq(sent_after(c, 60000), OPEN)
    c:restart(follower)
    t.eq(sent_after(c, 40000), CLOSED)
  end, LONG)

  t.it("is not started or ended by an ordinary warning", function()
    local c <close> = start({}, { n = 1 })
    set_problem(c, 1, "warning")
    t.eq(sent_after(c, 10000), {})
    set_problem(c, 1, "error")
    t.eq(sent_after(c, 5000), OPEN)
    set_problem(c, 1, "warning")
    t.eq(sent_after(c, 60000), OPEN)
  end, LONG)

  t.it("starts with any warning if asked, and is repeated when it becomes an error", function()
    local c <close> = start({ all_warnings = true, resolve_ms = 600000 }, { n = 1 })
    for _, severity in ipairs { "warning", "error", "warning", "error" } do
      set_problem(c, 1, severity)
      c:run_for(5000)
    end
    set_problem(c, 1, nil)
    t.eq(sent_after(c, 590000), { "app_report warning", "app_report error" })
    t.eq(sent_after(c, 20000)[3], "app_report resolved")
  end, LONG)

  for _, role in ipairs { "leader", "follower" } do
    t.it("of a hung disk is one, although the " .. role .. " sends it itself", function()
      local c <close>, leader = start {}
      local id = role == "leader" and leader or leader % 3 + 1
      c:disk(id, "stall", { ms = 90000 })
      t.ok(c:propose("kv", "set", { key = "k", value = 1 }))
      t.eq(sent_after(c, 90000), { "disk_stalled critical" })
      t.eq(notices.received(c)[1].node, id)
      t.eq(sent_after(c, 40000), { "disk_stalled critical", "disk_stalled resolved" })
    end, LONG)
  end

  for _, how in ipairs { "crash", "pause" } do
    t.it("of a leader's " .. how .. " is a failover and an unreachable member", function()
      local c <close>, leader = start {}
      c[how](c, leader)
      t.eq(sent_after(c, 30000), { "leader_elected", "peer_unreachable error" })
    end, LONG)
  end
end)

t.describe("a cron job that keeps failing [slow]", function()
  local function start_cron(settings, schedule)
    local c = start(settings, { n = 1 })
    c:program("dump", { run_ms = 100, code = 1, stderr = "disk full\xFF\n" })
    c:set_wall(nil, MIDNIGHT_MS - 30000)
    local jobs = { { name = "dump", schedule = schedule, argv = { "dump" } } }
    t.ok(
      c:deploy("jobs", "bundled:cron", { config = { jobs = jobs, prefix = "own" }, trial_ms = 0 })
    )
    return c
  end

  t.it("is reported each night, with output that is not stored in the outbox", function()
    local c <close> = start_cron({ job_output = true }, "0 0 * * *")
    for night = 1, 5 do
      c:set_wall(nil, MIDNIGHT_MS + (night - 1) * 24 * HOUR_MS - 10000)
      t.eq(#sent_after(c, 40000), night)
      t.match(notices.received(c)[night].text, "exited with code 1\n\ndisk full%?\n$")
    end
    for _, event in pairs(notices.logged(c)) do
      t.eq(event.text:find "disk full", nil)
    end
  end, LONG)

  t.it("is reported at most once an hour, and without its output by default", function()
    local c <close> = start_cron({}, "* * * * *")
    t.eq(sent_after(c, 300000), OPEN)
    t.match(notices.received(c)[1].text, "exited with code 1$")
    c:set_wall(nil, MIDNIGHT_MS + HOUR_MS)
    t.eq(#sent_after(c, 300000), 2)
  end, LONG)
end)

t.describe("a program that exits 12 s after each start [slow]", function()
  local function start_program(script, setting)
    local c = start({}, { n = 2 })
    c:allow_errors "exited with code 1"
    c:program("crash", { run_ms = 12000, code = 1 })
    c:program("steady", {})
    c:set_wall(nil, MIDNIGHT_MS)
    local function deploy(program)
      local config = { [setting] = { { name = "p", argv = { program } } } }
      t.ok(c:deploy("program", script, { config = config, trial_ms = 0 }))
    end
    deploy "crash"
    return c, deploy
  end
  local LOOP = { "restart_loop warning" }
  local ENDED_LOOP = { "restart_loop warning", "restart_loop resolved" }

  t.it("on the leader is one incident, until it has kept running", function()
    local c <close> = start_program("bundled:leader", "programs")
    t.eq(sent_after(c, 35000), {})
    t.eq(sent_after(c, 15000), LOOP)
    t.ok(c:transfer())
    t.eq(sent_after(c, 60000), LOOP)
    c:program("crash", {})
    t.eq(sent_after(c, 590000), LOOP)
    t.eq(sent_after(c, 60000), ENDED_LOOP)
  end, LONG)

  t.it("on the leader is resolved by a corrected version", function()
    local c <close>, deploy = start_program("bundled:leader", "programs")
    t.eq(sent_after(c, 50000), LOOP)
    deploy "steady"
    t.eq(sent_after(c, 40000), ENDED_LOOP)
  end, LONG)

  t.it("as a worker causes one message per hour", function()
    local c <close> = start_program("bundled:worker", "workers")
    t.eq(sent_after(c, 100000), { "singleton_failover" })
    t.match(notices.received(c)[1].text, "because it failed: .*exited with code 1")
    c:set_wall(nil, MIDNIGHT_MS + HOUR_MS)
    t.eq(#sent_after(c, 50000), 2)
  end, LONG)
end)
