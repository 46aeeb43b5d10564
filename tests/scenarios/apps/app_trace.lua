-- The trace, the task list and the logged tables of a deployed app.
local core = require "moonkeeper.core"
local fake_cli = require "lib.fake_cli"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.requires "sim"

local SECRET = { from_file = "/secret" }

local function deploy(c, code, key)
  t.ok(
    c:deploy(
      "app",
      "tests/scenarios/scripts/traced.lua",
      { config = { code = code, key = key }, trial_ms = 0 }
    )
  )
  c:run_for(3000)
end

local function start(code, key)
  local c = t.cluster { n = 1, event_history = true }
  c:allow_errors "sesame"
  c:program("fail", { code = 3, run_ms = 1 })
  c:program("hang", { run_ms = 1e6 })
  c:http_server("http://api/", { status = 503, body = "sesame" })
  c:start()
  c:wait_leader()
  t.ok(c:node(1):eval "return mk.fs.write('/secret', 'Sesame')")
  deploy(c, code, key)
  return c
end

local function call(c, method, ...)
  return t.ok(core.request("node_call", c.number, 1, method, mk.array { "n1", "app", ... }))
end

-- Returns the number of actions for each "SOURCE KIND CALL SUBJECT: OUTCOME".
local function read_trace(c)
  local counts, page = {}, { epoch = 0, next = 0 }
  repeat
    page = call(c, "app_trace", page.epoch, page.next)
    t.eq(mk.msgpack.encode(page):lower():find "sesame", nil)
    for _, records in ipairs { page.records, page.pending } do
      for _, r in ipairs(records) do
        local text = ("%s %s %s %s: %s")
          :format(r[2][4], r[2][2], r[2][3], r[4], r[3])
          :gsub("  ", " ")
        counts[text] = (counts[text] or 0) + r[7]
      end
    end
  until not page.more
  return counts
end

local function expect_once(c, lines)
  local counts = read_trace(c)
  for line in lines:gmatch "%S[^\n]*" do
    if counts[line] ~= 1 then
      error(("expected %s once in %s"):format(line, mk.json.encode(counts)), 2)
    end
  end
end

local function restart(c)
  c:crash(1, { auto_restart = false })
  c:run_for(100)
  c:start(1)
  c:run_for(5000)
end

t.it("actions have a line and an outcome, but no data", function()
  local c <close> = start [[mk.timer.after(1500, function()
    mk.kv.set("a", "sesame")
    mk.http.post("http://api/v1/sesamesesamesesamesesame/x?key=sesame", { body = "sesame" })
    mk.exec.run { "fail", "sesame" }
    mk.fs.read "missing"
    mk.lock.with("l", function() mk.lock.acquire("l", { timeout_ms = 100 }) end)
    mk.net.tcp():connect("db", 1)
    error "sesame"
  end)
  mk.http.route("GET", "/r/:id", function() return { status = 404 } end)
  mk.on("commit", function() return mk.kv.get "tail" end, { cmd = "set" })]]
  c:node(1):http("GET", "/r/sesame")
  expect_once(
    c,
    [[
    a.lua:1 hook one-shot timer: failed
    a.lua:2 write set a: ok
    a.lua:3 http POST http://api/v1/.../x: 503
    a.lua:4 program run fail: exit 3
    a.lua:5 file fs.read missing: not_found
    a.lua:6 hold hold the lock l: ok
    a.lua:6 acquire acquire the lock l: timeout
    a.lua:7 socket connect db:1: unreachable
    a.lua:8 error one-shot timer: failed
    a.lua:10 hook route GET /r/:id: 404
    a.lua:11 read get tail: ok]]
  )
end)

t.it("the trace hides secrets in names", function()
  local c <close> = start(
    [[mk.kv.set("user/" .. mk.config.get("key"), 1)
    mk.http.get("http://api/" .. mk.config.get("key"):upper())
    mk.http.get(("http://%s.api/"):format(mk.config.get("key")))
    load("local sesame = ...; sesame('b', 1)")(mk.kv.set)]],
    SECRET
  )
  expect_once(c, "[string]:1 write set b: ok")
  expect_once(c, "a.lua:1 write set user/<secret>: ok\na.lua:2 http GET http://api/...: 503")
end)

t.it("a failed comparison and a revoked singleton are not successes", function()
  local c <close> = start [[mk.kv.txn { { op = "set", key = "a", value = 1 } }
    mk.kv.txn({ { op = "delete", key = "a" } }, { compare = { { key = "a", value = 2 } }, otherwise = {} })
    mk.singleton("s", function(held) mk.kv.set("holder", held.key) mk.task.event():wait() end)]]
  t.ok(c:node(1):eval 'return mk.kv.delete((mk.kv.get "holder"))')
  c:run_for(1000)
  expect_once(
    c,
    [[
    a.lua:1 write txn a: ok
    a.lua:2 write txn a: mismatch
    a.lua:3 hold hold the singleton s: lost]]
  )
end)

t.it("a burst of actions postpones the next save [slow]", function()
  local c <close> = start [[
    local core = require "moonkeeper.core"
    for i = 1, 20000 do
      core.end_span(core.begin_span("acquire", ("x"):rep(80) .. i), "ok")
      mk.task.checkpoint()
    end
    mk.timer.every(100, function() end)]]
  local function describe_files()
    return c:node(1):eval [[local names = mk.fs.list ".mk-trace"
      return names[#names] .. " " .. mk.fs.stat(".mk-trace/" .. names[#names]).size]]
  end
  local before = describe_files()
  c:run_for(3000)
  t.eq(describe_files(), before)
  c:run_for(20000)
  t.ok(describe_files() ~= before)
end)

t.it("a failure of a hot hook has its own record", function()
  local c <close> = start [[mk.on("commit", function(ev)
      local must_fail = ev.args.value == 40 and not has_failed
      has_failed = has_failed or must_fail
      assert(not must_fail, "sesame")
    end, { cmd = "set", name = "h" })]]
  for i = 1, 50 do
    t.ok(c:propose("kv", "set", { key = "k", value = i }))
  end
  c:run_for(200)
  expect_once(c, "a.lua:1 hook hook commit/h: failed")
  t.eq(read_trace(c)["a.lua:1 hook hook commit/h: ok"], 50)
end)

t.it("the trace outlives deployments, crashes and a damaged file [slow]", function()
  local c <close> = start 'mk.kv.set("a", 1)'
  deploy(c, 'if not mk.fs.stat "ran" then mk.fs.write("ran", "") mk.exec.spawn { "hang" } end')
  t.ok(c:node(1):eval [[local path = ".mk-trace/" .. mk.fs.list(".mk-trace")[1]
    return mk.fs.write(path, mk.fs.read(path) .. "torn")]])
  restart(c)
  restart(c)
  expect_once(c, "a.lua:1 write set a: ok\na.lua:1 program run hang: unknown")
  t.eq(#c:node(1):eval 'return mk.fs.list ".mk-trace"', 1)
end)

t.it("a shutdown saves the last actions", function()
  local c <close> = start 'mk.http.route("GET", "/r", function() return { status = 200 } end)'
  c:node(1):http("GET", "/r")
  c:stop(1)
  c:start(1)
  c:run_for(3000)
  expect_once(c, "a.lua:1 hook route GET /r: 200")
end)

t.it("tasks name their waits and the whole duration", function()
  local c <close> = start [[
    mk.task.spawn(mk.lock.with, "l", function() return mk.lock.acquire("l", { timeout_ms = 60000 }) end)
    mk.task.spawn(mk.exec.run, { "hang" })]]
  c:run_for(40000)
  local targets = {}
  for _, task in ipairs(call(c, "app_tasks").tasks) do
    if not task.internal then
      targets[#targets + 1] = task.target:gsub("%d+", "N")
      t.lt(40000, task.wait_ms)
    end
  end
  t.eq(targets, { "holding the lock l", "hang (pid N)", "the lock l" })
  expect_once(c, "a.lua:1 acquire acquire the lock l: pending")
end)

t.it("logged tables are ordered, bounded and free of secrets [slow]", function()
  local c <close> = start(
    [[
    local large, wide = {}, {}
    local a = { 1, "x", z = { url = "u:" .. mk.config.get("key") }, Password = { "p" }, token = 7 }
    a["a b"], a[true], a[print] = a, mk.null, 1
    for i = 1, 2000 do large["k" .. i], wide[i] = i, ("x"):rep(500) end
    mk.log.info(a, { large = large, wide = wide, deep = { { { { { { 1 } } } } } } })
    local _, err = mk.fs.read "missing"
    require = nil
    print("err", { err })]],
    SECRET
  )
  local first, second = table.unpack(call(c, "app_logs").lines)
  t.eq(
    first.message,
    '{[true] = null, 1, "x", Password = "<secret>", ["a b"] = <cycle>, token = 7, '
      .. 'z = {url = "u:<secret>"}, ...}'
  )
  t.eq({ first.fields.large, first.fields.deep }, { "{<over 1000 entries>}", "{{{{{{...}}}}}}" })
  t.lt(#first.fields.wide, 2500)
  t.match(second.message, "^err {not_found: ")
end)

t.it("the report of a trace changes a node's state only when it starts or ends", function()
  local events = {}
  for i, kind in ipairs { "node_started", "leader_work_stopped", "node_crashed", "node_stopped" } do
    local time_ms = fake_cli.NOW_MS - 10 + i
    events[i] =
      { source = "node", kind = kind, subject = "n1", nodes = { "n1" }, time_ms = time_ms }
  end
  local cli = fake_cli.new {
    members = { { id = "n1" } },
    app_trace = { epoch = 0, next = 0, omitted = 0, pending = {}, discarded = {}, records = {} },
    events = { events = events },
  }
  local states = {}
  function cli.core.write_timeline(_, data)
    for i, change in ipairs(data.cluster.states) do
      states[i] = change[3] .. ": " .. change[4]
    end
  end
  cli:run "apps trace app --report=page.html"
  t.eq(states, { "follower: restart", "down: crash", "down: shut down" })
end)

t.it("apps trace filters actions and states what is missing", function()
  local now_us = fake_cli.NOW_MS * 1000
  local function record(key, age_s, outcome)
    return {
      "app",
      { 2, "write", "set", "a:1", "a:9" },
      outcome or "ok",
      key,
      now_us - age_s * 1000000,
      1500,
      1,
      7,
    }
  end
  local page = {
    epoch = 0,
    next = 3,
    omitted = 0,
    pending = {},
    discarded = { { "app", now_us - 3e7 } },
    records = { record("a", 20, "fenced"), record("c", 5), record("b", 10) },
  }
  local cli = fake_cli.new {
    members = { { id = "n1" }, { id = "n2" } },
    app_trace = function(id)
      return id == "n1" and page or fake_cli.failure "timeout"
    end,
  }
  cli:run("apps trace app --lines=1", "apps trace app --node=n1 --since=15s --until=8s")
  local restarted = {
    epoch = now_us,
    next = 9,
    discarded = {},
    records = { page.records[1], record("d", -1, "busy") },
  }
  cli.replies.app_trace, cli.sleeps_max = fake_cli.sequence(page, restarted), 2
  cli:run "apps trace app --node=n1 --since=25s --failed --follow"
  cli:expect [[
$ apps trace app --lines=1
> app_trace n1 app nil nil
> app_trace n2 app nil nil
2023-11-14T22:13:00.000Z n1 write   fenced     1.5 ms  set a (index 7)                 v2 a:1 < a:9
2023-11-14T22:13:15.000Z n1 write   ok         1.5 ms  set c (index 7)                 v2 a:1 < a:9
! n1 has discarded some of the most frequent actions up to 2023-11-14T22:12:50.000Z
! cannot inspect n2: timeout; its actions are missing
! earlier entries of the same source lines are hidden (1); use --until or -n 0
exit 1
$ apps trace app --node=n1 --since=15s --until=8s
> app_trace n1 app nil nil
2023-11-14T22:13:10.000Z n1 write   ok         1.5 ms  set b (index 7)                 v2 a:1 < a:9
$ apps trace app --node=n1 --since=25s --failed --follow
> app_trace n1 app nil nil
2023-11-14T22:13:00.000Z n1 write   fenced     1.5 ms  set a (index 7)                 v2 a:1 < a:9
> app_trace n1 app 0 3
2023-11-14T22:13:21.000Z n1 write   busy       1.5 ms  set d (index 7)                 v2 a:1 < a:9
! n1 started at 2023-11-14T22:13:20.000Z; any actions that it had not saved before are missing
exit interrupted
]]
end)
