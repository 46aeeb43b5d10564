-- A timer with the option `durable` keeps its due time when its work restarts.
local core = require "moonkeeper.core"
local mk = require "moonkeeper"
local source_app = require "lib.source_app"
local t = require "moonkeeper.test"

t.requires "sim"

local SOURCE, LONG = "tests/scenarios/scripts/source.lua", { timeout_ms = 100000000 }
local TIMER = [[
  mk.%s("digest", function()
    mk.timer.every(%d, function() mk.exec.run({ "send" }, { check = true }) end, { durable = %q })
  end)]]

local c, started_ms

local function deploy(work, seconds, name)
  local source = TIMER:format(work, seconds * 1000, name or "digest")
  t.ok(c:deploy("app", SOURCE, { config = { source = source }, trial_ms = 0 }))
end

local function start(work, seconds, options)
  c = t.cluster(options or {})
  c:program("send", { run_ms = 1000 })
  c:start()
  c:wait_leader()
  deploy(work, seconds)
  started_ms = c:now_ms()
  return c
end

local function run_until_second(second)
  c:run_for(started_ms + second * 1000 - c:now_ms())
end

-- Cluster time stops during elections, so a call may be late by `slack` seconds.
local function expect_calls(seconds, slack)
  local actual = {}
  for i, run in ipairs(c:programs "send") do
    actual[i] = (run.started_ms - started_ms) // 1000
    if seconds[i] and actual[i] >= seconds[i] - 3 and actual[i] <= seconds[i] + (slack or 2) then
      actual[i] = seconds[i]
    end
  end
  t.eq(actual, seconds)
end

local function restart_cluster()
  for id = 1, c.n do
    c:crash(id, { host = true })
  end
  for id = 1, c.n do
    c:restart(id)
  end
end

for _, work in ipairs { "while_leader", "singleton" } do
  t.it(("in mk.%s survives restarts of each node and deployments [slow]"):format(work), function()
    local _ <close> = start(work, 40)
    for id = 1, 3 do
      run_until_second(id * 25 - 15) -- A stop during a call would repeat that call.
      c:stop(id)
      c:restart(id)
      run_until_second(id * 25)
      deploy(work, 40)
      c:reload(id, { force = true })
    end
    run_until_second(130)
    expect_calls({ 40, 80, 120 }, 4)
  end, LONG)
end

t.it("counts a changed interval from the last call, and runs an overdue call once", function()
  local _ <close> = start("while_leader", 20, { n = 1 })
  run_until_second(30)
  deploy("while_leader", 50)
  run_until_second(110)
  deploy("while_leader", 10)
  run_until_second(125)
  expect_calls { 20, 70, 110, 120 }
end, LONG)

t.it("starts afresh under a new name, and resumes after a rollback", function()
  local _ <close> = start("while_leader", 20, { n = 1 })
  run_until_second(15)
  deploy("while_leader", 20, "renamed")
  run_until_second(45)
  t.ok(c:rollback("app", 1))
  run_until_second(55)
  expect_calls { 35, 45 }
end, LONG)

t.it("repeats a call that has failed or was interrupted", function()
  local _ <close> = start("while_leader", 30, { n = 1 })
  c:allow_errors "exited with code 1"
  c:program("send", { run_ms = 100, code = 1 })
  c:wait_action { kind = "program", point = "after" }
  c:program("send", { run_ms = 10000 })
  run_until_second(36)
  deploy("singleton", 30)
  run_until_second(70)
  expect_calls { 30, 31, 36, 66 }
end, LONG)

-- Returns the number of nodes that report the timer's function as an error.
local function count_reports()
  local count = 0
  for _, node in ipairs(c:nodes()) do
    for _, problem in ipairs(t.ok(node:status()).problems) do
      if problem.code == "hook_failing" and problem.cause:find "exited with code 1" then
        count = count + 1
      end
    end
  end
  return count
end

-- Returns once the second of the calls, which fail after 15 s each, has failed.
local function start_failing(work)
  start(work, 5)
  c:allow_errors "exited with code 1"
  c:program("send", { run_ms = 15000, code = 1 })
  run_until_second(30)
  t.eq(count_reports(), 0, "one failure is no error")
  run_until_second(42)
  return c
end

for _, work in ipairs { "while_leader", "singleton" } do
  t.it(("in mk.%s reports slow failures until a call succeeds [slow]"):format(work), function()
    local _ <close> = start_failing(work)
    for _ = 1, 160 do
      t.gt(count_reports(), 0)
      c:run_for(250)
    end
    c:program("send", { run_ms = 60000 })
    run_until_second(100)
    for id = 1, 3 do
      c:stop(id)
      c:restart(id)
      c:run_for(5000)
      t.gt(count_reports(), 0, "the error moves with the work")
    end
    c:run_for(62000)
    t.eq(count_reports(), 0)
  end, LONG)
end

for cause, ending in pairs {
  ["a returned error"] = 'return nil, "planted"',
  ["a child task"] = 'mk.task.spawn(error, "planted") idle()',
  ["a deferred function"] = 'mk.task.defer(function() error "planted" end)',
  ["the CPU budget"] = "while true do end",
} do
  t.it(("reports slow failures that are due to %s [slow]"):format(cause), function()
    local source = [[mk.while_leader("digest", function()
      mk.timer.every(1000, function() mk.task.sleep(15000) %s end, { durable = "d" })
    end)]]
    local cluster <close> = source_app.start(source:format(ending))
    cluster:run_for(45000)
    t.match(t.ok(source_app.find_problem(cluster, "hook_failing")).cause, "app:2 keeps failing")
  end, LONG)
end

t.it("reports no failure once the timer is gone [slow]", function()
  local cluster <close> = source_app.start(
    [[
    local starts = 0
    mk.while_leader("digest", function()
      starts = starts + 1
      if starts > 2 then return idle() end
      mk.timer.every(1000, function() mk.exec.run({ "send" }, { check = true }) end, { durable = "d" })
    end)]],
    { send = { run_ms = 15000, code = 1 } }
  )
  c = cluster
  c:run_for(35000)
  t.eq(count_reports(), 1)
  c:run_for(15000)
  t.eq(count_reports(), 0)
end, LONG)

t.it("reports no failure of a timer that a deployment has removed [slow]", function()
  local _ <close> = start_failing "singleton"
  t.gt(count_reports(), 0)
  deploy("singleton", 3600, "renamed")
  t.eq(count_reports(), 0)
end, LONG)

t.it("does not count an interrupted call as a failure [slow]", function()
  local _ <close> = start("while_leader", 5)
  c:program("send", { run_ms = 60000 })
  for _ = 1, 3 do
    c:run_for(15000)
    t.ok(c:transfer())
  end
  c:run_for(5000)
  t.eq(t.ok(c:wait_leader():status()).problems, {})
end, LONG)

t.it("does not repeat a call whose time it cannot store, and reports that", function()
  local cluster <close> = source_app.start [[
    local set = mk.kv.set
    mk.while_leader("digest", function()
      mk.timer.every(20000, function()
        note "call"
        mk.kv.set = function() return nil, "planted" end
        mk.timer.after(15000, function() mk.kv.set = set end)
      end, { durable = "digest" })
    end)]]
  local function read_problems()
    return mk.json.encode(t.ok(cluster:node(1):status()).problems)
  end
  cluster:run_for(33000)
  t.match(read_problems(), "cannot update mk.timer/app/digest: planted")
  cluster:run_for(5000)
  t.eq({ source_app.list_notes(cluster), read_problems():find "planted" }, { { "call" } })
end)

t.it("starts and continues when the quota is exhausted", function()
  local _ <close> = start("while_leader", 20, { n = 1 })
  t.ok(c:propose("mk.quota", "set", { bytes = 200000 }))
  for _, size in ipairs { 10000, 100, 1 } do
    repeat
    until not c:propose("kv", "create", { prefix = "filler/", value = ("x"):rep(size) })
  end
  t.ok(c:propose("kv", "delete", { key = "mk.timer/app/digest" }))
  t.ok(c:propose("mk.quota", "set", { bytes = 190000 }))
  restart_cluster()
  run_until_second(50)
  expect_calls { 20, 40 }
end, LONG)

-- An idle cluster stops saving its time after an hour.
t.it("loses no time when an idle cluster restarts [slow]", function()
  local _ <close> = start("while_leader", 4 * 3600, { n = 1, heartbeat_ms = 300 })
  run_until_second(3 * 3600)
  restart_cluster()
  run_until_second(4 * 3600 + 100)
  expect_calls({ 4 * 3600 }, 70)
end, LONG)

t.it("is refused outside of such work, without a name, and with a name that is in use", function()
  local cluster <close> = source_app.start [[
    local function try(name)
      note(select(2, pcall(mk.timer.every, 1000, print, { durable = name })))
    end
    try "outside"
    mk.task.spawn(mk.lock.with, "x", function() try "under a lock" end):join()
    mk.while_leader("x", function()
      try(true)
      mk.timer.every(1000, print, { durable = "used" }):cancel()
      mk.timer.every(1000, mk.info, { durable = "used" })
      try "used"
    end)]]
  local notes = source_app.list_notes(cluster)
  t.match(notes[1], "create it inside mk.while_leader or mk.singleton")
  t.eq(notes[2], notes[1])
  t.match(notes[3], "durable must be the timer's name")
  t.match(notes[4], 'already has a durable timer named "used"')
end)

-- ---- backoff ------------------------------------------------------------------------------------

-- Checks the pauses between the calls, from the sixth pause on. Cluster time is only an estimate on
-- a follower, and stops during elections.
local function expect_pauses(seconds)
  local actual, runs = {}, c:programs "send"
  for i = 1, #runs - 6 do
    actual[i] = (runs[i + 6].started_ms - runs[i + 5].started_ms) // 1000
    if seconds[i] and math.abs(actual[i] - seconds[i]) <= 3 then
      actual[i] = seconds[i]
    end
  end
  t.eq(actual, seconds)
end

-- Returns 30 s after the seventh failed call, which is followed by a pause of 64 s.
local function start_backoff(deploy_app)
  c = t.cluster {}
  c:allow_errors "exited with code 1"
  c:program("send", { run_ms = 10, code = 1 })
  c:start()
  c:wait_leader()
  deploy_app()
  c:run_until(function()
    return c:programs("send")[7]
  end, 400000)
  c:run_for(30000)
  return c
end

for _, work in ipairs { "while_leader", "singleton" } do
  t.it(("in mk.%s doubles its delay up to the interval [slow]"):format(work), function()
    local _ <close> = start_backoff(function()
      deploy(work, 150)
    end)
    for id = 1, 3 do
      c:reload(id, { force = true })
      c:stop(id)
      c:restart(id)
      c:run_for(2000)
    end
    t.eq(#c:programs "send", 7, "a restart and a reload wait")
    t.gt(count_reports(), 0)
    c:run_for(480000)
    expect_pauses { 32, 64, 128, 150, 150 }

    deploy(work, 160)
    c:run_for(3000)
    t.ge(#c:programs "send", 12, "a new version does not wait")
    c:program("send", { run_ms = 10 })
    c:run_for(20000)
    t.eq(count_reports(), 0, "its delay starts over")
  end, LONG)
end

local function give_order(suffix, record)
  t.ok(c:propose("kv", "set", { key = "mk.control/singleton/digest/" .. suffix, value = record }))
end

local function restart_app()
  for _, node in ipairs(c:nodes()) do
    t.ok(
      core.request("node_call", c.number, 1, "app_restart", { "n" .. node.id, "app", false, 30000 })
    )
  end
end

local function find_remedy()
  for _, node in ipairs(c:nodes()) do
    for _, problem in ipairs(t.ok(node:status()).problems) do
      if problem.code == "hook_failing" then
        return problem.remedy, node
      end
    end
  end
end

local function find_due_ms(node)
  local reply = t.ok(core.request("node_call", c.number, 1, "app_tasks", { "n" .. node.id, "app" }))
  for _, task in ipairs(reply.tasks) do
    if task.wait == "next tick" then
      return task.due_ms
    end
  end
end

for _, case in ipairs {
  { "apps restart", "while_leader", restart_app },
  { "apps restart", "singleton", restart_app },
  { "singletons restart", "singleton", give_order, "order", {} },
  { "singletons reset", "singleton", give_order, "reset", { reset = "digest" } },
} do
  t.it(("in mk.%s shows its delay, which %s ends [slow]"):format(case[2], case[1]), function()
    local _ <close> = start_backoff(function()
      deploy(case[2], 150)
    end)
    local remedy, node = find_remedy()
    t.match(remedy, "repeated at %d+%-%d+%-%d+T[%d:]+Z%. .* run moonkeeper apps restart app$")
    t.le(math.abs(find_due_ms(node) - 34000), 3000)
    c:program("send", { run_ms = 10 })
    case[3](table.unpack(case, 4))
    c:run_for(3000)
    t.eq({ #c:programs "send", count_reports() }, { 8, 0 })
  end, LONG)
end

t.it("ends its delay for new settings that do not restart the work [slow]", function()
  local script = "tests/scenarios/scripts/durable_timers.lua"
  local _ <close> = start_backoff(function()
    t.ok(c:deploy("app", script, { config = { timers = { a = "d" } }, trial_ms = 0 }))
  end)
  c:program("send", { run_ms = 10 })
  t.ok(c:deploy("app", script, { config = { timers = { a = "d" }, note = 1 }, trial_ms = 2000 }))
  c:run_for(2000)
  t.eq({ #c:programs "send", count_reports() }, { 8, 0 })
end, LONG)

t.it("in mk.while_leader leaves a failing host however long its delay is [slow]", function()
  local _ <close> = start_backoff(function()
    deploy("while_leader", 150)
  end)
  local broken = c:wait_leader()
  c:program("send", { run_ms = 10 })
  c:program("send", { run_ms = 10, code = 1, node = broken.id })
  c:run_for(400000)
  t.ne(c:wait_leader().id, broken.id)
  t.eq(count_reports(), 0)
end, LONG)

t.it("leaves a failing host after a long delay despite restart_in_place [slow]", function()
  local source = [[mk.singleton("digest", function()
    mk.timer.every(700000, function()
      local broken = mk.kv.get "broken"
      mk.kv.set("last", mk.info().id)
      assert(broken and broken ~= mk.info().id)
      note "call"
    end, { durable = "d" })
  end, { restart_in_place = true })]]
  local cluster <close> = source_app.start(source, {}, 3)
  cluster:run_for(2000000)
  local last = t.ok(cluster:query("kv", "get", { key = "last" })).value
  t.ok(cluster:propose("kv", "set", { key = "broken", value = last }))
  cluster:run_for(1400000)
  t.eq(source_app.list_notes(cluster)[1], "call")
end, LONG)

-- ---- cancellation within a call -----------------------------------------------------------------

for name, step in pairs {
  ["its function"] = "arm()",
  ["a task [slow]"] = "mk.task.spawn(arm)",
  ["a block [slow]"] = "mk.task.with_timeout(1000, arm)",
  ["a deferred function [slow]"] = "mk.task.defer(arm)",
  ["its function, twice [slow]"] = "mk.task.defer(function() mk.task.sleep(100) end) arm() arm()",
  ["its function, before a wait [slow]"] = 'arm() mk.task.sleep(1) note "not ended"',
} do
  t.it("counts a call that replaces the timer in " .. name, function()
    local source = [[mk.while_leader("digest", function()
      local timer
      local function arm()
        if timer then timer:cancel() timer:cancel() end
        timer = mk.timer.every(10000, function() note "call" %s end, { durable = "d" })
      end
      arm()
    end)]]
    local cluster <close> = source_app.start(source:format(step))
    cluster:run_for(35000)
    t.eq(source_app.list_notes(cluster), { "call", "call", "call" })
    t.eq(cluster:events { name = "error" }, {})
  end, LONG)
end

t.it("counts a call after which its owner replaces the timer at once [slow]", function()
  local cluster <close> = source_app.start [[mk.while_leader("digest", function()
    while true do
      local done = mk.task.event()
      local _ <close> = mk.timer.every(10000, function()
        note "call" done:set()
      end, { durable = "d" })
      done:wait()
    end
  end)]]
  cluster:run_for(35000)
  t.eq(source_app.list_notes(cluster), { "call", "call", "call" })
end, LONG)

t.it("counts a call that cancels the timer and ends the enclosing block [slow]", function()
  local cluster <close> = source_app.start [[mk.while_leader("digest", function()
    while true do
      mk.lock.with("x", function()
        local done, timer = mk.task.event()
        timer = mk.timer.every(10000, function()
          note "call" done:set() timer:cancel()
        end, { durable = "d" })
        done:wait()
      end)
    end
  end)]]
  cluster:run_for(35000)
  t.eq(#source_app.list_notes(cluster), 3)
end, LONG)

for _, work in ipairs { "while_leader", "singleton" } do
  t.it(("in mk.%s repeats a call that releases and then returns [slow]"):format(work), function()
    local source = [[mk.%s("digest", function(holder)
      local _ <close> = mk.timer.every(20000, function()
        if mk.kv.set("once", true, { if_version = 0 }) then return holder:release() end
        note "call"
      end, { durable = "d" })
      idle()
    end)]]
    local cluster <close> = source_app.start(source:format(work), {}, 3)
    cluster:run_for(25000)
    t.eq(source_app.list_notes(cluster), { "call" })
  end, LONG)
end

t.it("repeats a call whose function has returned if its task is interrupted [slow]", function()
  local source = [[mk.while_leader("digest", function()
    mk.timer.every(20000, function()
      mk.task.spawn(function() mk.task.sleep(3000) note "done" end)
    end, { durable = "d" })
  end)]]
  local cluster <close> = source_app.start(source, {}, 3)
  cluster:run_for(21000)
  t.ok(cluster:transfer())
  cluster:run_for(5000)
  t.eq(source_app.list_notes(cluster), { "done" })
end, LONG)

t.it("repeats an interrupted call whose cleanup cancels the timer [slow]", function()
  local source = [[mk.while_leader("digest", function()
    local timer
    timer = mk.timer.every(20000, function()
      mk.task.defer(function() timer:cancel() end)
      note "call"
      idle()
    end, { durable = "d" })
  end)]]
  local cluster <close> = source_app.start(source, {}, 3)
  cluster:run_for(22000)
  t.ok(cluster:transfer())
  cluster:run_for(3000)
  t.eq(#source_app.list_notes(cluster), 2)
end, LONG)

t.it("repeats a call that cancels the timer and then fails [slow]", function()
  local cluster <close> = source_app.start [[mk.while_leader("digest", function()
    local timer
    local function arm()
      timer = mk.timer.every(20000, function()
        note "call" timer:cancel() arm() error "planted"
      end, { durable = "d" })
    end
    arm()
  end)]]
  cluster:run_for(30000)
  t.eq(#source_app.list_notes(cluster), 4, "at 20, 21, 23 and 27 s")
end, LONG)

t.it("can be replaced after every change of any key [slow]", function()
  local cluster <close> = source_app.start [[mk.while_leader("digest", function()
    local watch <close> = mk.kv.watch ""
    while true do
      local _ <close> = mk.timer.every(20000, function() note "call" end, { durable = "d" })
      note(watch:next().key)
    end
  end)]]
  cluster:run_for(21000)
  t.eq(source_app.list_notes(cluster), { "mk.timer/app/d", "call", "mk.timer/app/d" })
end, LONG)

t.it("creates a deleted key again when it is replaced [slow]", function()
  local cluster <close> = source_app.start [[mk.while_leader("digest", function()
    for _ = 1, 2 do
      local _ <close> = mk.timer.every(20000, print, { durable = "d" })
      mk.task.sleep(1000)
      note(mk.kv.get "mk.timer/app/d" ~= nil)
      assert(mk.kv.delete "mk.timer/app/d")
    end
  end)]]
  cluster:run_for(3000)
  t.eq(source_app.list_notes(cluster), { true, true })
end, LONG)

-- ---- shared names -------------------------------------------------------------------------------

local function count_sharing()
  local count = 0
  for _, node in ipairs(c:nodes()) do
    for _, problem in ipairs(t.ok(node:status()).problems) do
      if problem.severity == "error" and problem.cause:find 'share the durable timer "d"' then
        count = count + 1
      end
    end
  end
  return count
end

-- Deploys singletons with the given names, each of which has the timer with the given name.
local function deploy_timers(timers, trial_ms)
  local script = "tests/scenarios/scripts/durable_timers.lua"
  return c:deploy("app", script, { config = { timers = timers }, trial_ms = trial_ms })
end

local function start_empty(n)
  c = t.cluster { n = n }
  c:allow_errors "share the durable timer"
  c:program("send", { run_ms = 10 })
  c:start()
  c:wait_leader()
  return c
end

for _, n in ipairs { 1, 3 } do
  t.it(("reports a shared name on %d nodes while both timers run [slow]"):format(n), function()
    local _ <close> = start_empty(n)
    t.ok(deploy_timers({ a = "d" }, 0))
    c:run_for(3000)
    t.ok(deploy_timers({ a = "d", b = "d" }, 0))
    c:run_for(5000)
    t.eq(count_sharing(), 1)
    c:run_for(160000)
    t.eq(#c:programs "send", 2, "neither has stopped")
    t.gt(count_sharing(), 0)
    t.ok(deploy_timers({ a = "d", b = "e" }, 2000))
    c:run_for(3000)
    t.eq(count_sharing(), 0)
  end, LONG)
end

-- Starts the singletons a and b, each of which has a timer "d" while its key NAME/on is true.
local function start_switched_timers()
  start_empty(3)
  local source = [[for _, name in ipairs { "a", "b" } do
    mk.singleton(name, function()
      local timer
      mk.kv.follow(name .. "/", function(key, is_on)
        if key and timer then timer:cancel() end
        if is_on then timer = mk.timer.every(60000, print, { durable = "d" }) end
      end)
    end)
  end]]
  t.ok(c:deploy("app", SOURCE, { config = { source = source }, trial_ms = 0 }))
  return c
end

local function count_sharing_after(key, value)
  t.ok(c:propose("kv", "set", { key = key, value = value }))
  c:run_for(4000)
  return count_sharing()
end

t.it("reports a shared name after a timer is replaced, until one is canceled [slow]", function()
  local _ <close> = start_switched_timers()
  t.eq(count_sharing_after("b/on", false), 0)
  t.eq(count_sharing_after("a/on", true), 0)
  t.eq(count_sharing_after("b/on", true), 1)
  t.eq(count_sharing_after("b/on", true), 1)
  count_sharing_after("a/on", true)
  c:run_for(60000)
  t.gt(count_sharing(), 0, "after a call")
  t.eq(count_sharing_after("b/on", false), 0)
end, LONG)

for _, work in ipairs { "while_leader", "singleton" } do
  t.it(("in mk.%s writes its key once for each holder [slow]"):format(work), function()
    local source = [[mk.%s("digest", function(holder)
      for _ = 1, 3 do
        local _ <close> = mk.timer.every(60000, print, { durable = "d" })
        mk.task.sleep(1000)
      end
      note(select(3, mk.kv.get "mk.timer/app/d").changes)
      holder:release()
    end)]]
    local cluster <close> = source_app.start(source:format(work))
    cluster:run_for(20000)
    t.eq({ table.unpack(source_app.list_notes(cluster), 1, 2) }, { 1, 2 })
  end, LONG)
end

t.it("does not spin with a rival if both are replaced after every change [slow]", function()
  local cluster <close> = source_app.start [[for _, name in ipairs { "a", "b" } do
    mk.singleton(name, function()
      local watch <close> = mk.kv.watch "mk.timer/"
      while true do
        local _ <close> = mk.timer.every(20000, print, { durable = "d" })
        note(watch:next().index)
      end
    end)
  end]]
  cluster:run_for(3000)
  t.lt(#source_app.list_notes(cluster), 10)
end, LONG)

t.it("fails its trial if work on another node has its name [slow]", function()
  local _ <close> = start_empty(3)
  local source = [[
    local function run() mk.timer.every(3600000, print, { durable = "d" }) end
    mk.while_leader("x", run)
    mk.singleton("x", run, { nodes = { "n%d" } })]]
  local config = { source = source:format(c:wait_leader().id % 3 + 1) }
  local _, err = c:deploy("app", SOURCE, { config = config, trial_ms = 5000 })
  t.match(tostring(err), 'share the durable timer "d"')
end, LONG)

t.it("fails its trial if new leader-only work has its name [slow]", function()
  local _ <close> = start("while_leader", 3600, { n = 1 })
  c:allow_errors "share the durable timer"
  run_until_second(5)
  local source = TIMER:format("while_leader", 3600000, "digest")
  local config = { source = source .. source:gsub("digest", "other", 1) }
  local _, err = c:deploy("app", SOURCE, { config = config, trial_ms = 5000 })
  t.match(tostring(err), 'share the durable timer "digest"')
end, LONG)

t.it("does not report a timer that a deployment moves to other work [slow]", function()
  local _ <close> = start_empty(3)
  local source = [[for _, id in ipairs { "n1", "n2", "n3" } do
    mk.singleton(id, function()
      if id == "n%d" then mk.timer.every(1000, function() end, { durable = "d" }) end
      idle()
    end, { nodes = { id } })
  end]]
  for _, id in ipairs { 1, 2, 3, 1, 3, 2, 1 } do
    t.ok(c:deploy("app", SOURCE, { config = { source = source:format(id) }, trial_ms = 3000 }))
  end
  t.eq(c:events { name = "error" }, {})
end, LONG)

t.it("keeps its due time in renamed work, from the key of release 0.10 [slow]", function()
  local _ <close> = start("singleton", 40)
  run_until_second(5)
  local key = "mk.timer/app/digest"
  local time_ms = t.ok(c:query("kv", "get", { key = key })).value.time_ms
  t.ok(c:propose("kv", "set", { key = key, value = time_ms }))
  for i, work in ipairs { "singleton", "while_leader", "while_leader", "singleton" } do
    local source = TIMER:format(work, 40000, "digest"):gsub("digest", "work" .. i, 1)
    t.ok(c:deploy("app", SOURCE, { config = { source = source }, trial_ms = 2000 }))
  end
  run_until_second(85)
  expect_calls { 40, 80 }
end, LONG)

-- ---- purging ------------------------------------------------------------------------------------

local function count_keys()
  return #t.ok(c:query("kv", "list", { prefix = "mk.timer/", limit = 1000 })).items
end

t.it("keeps its key until its app is purged [slow]", function()
  local _ <close> = start("singleton", 3600)
  for i = 1, 250 do
    t.ok(c:propose("kv", "set", { key = "mk.timer/app/old" .. i, value = 1 }))
  end
  t.ok(c:propose("kv", "set", { key = "mk.timer/app2/digest", value = 1 }))
  local of_local_app = { time_ms = 1, work = "singleton x" }
  t.ok(c:propose("kv", "set", { key = "mk.timer/app/local", value = of_local_app }))
  t.ok(c:propose("mk.apps", "remove", { name = "app", keep = true }))
  c:run_for(5000)
  t.eq(count_keys(), 253)
  t.ok(c:propose("mk.apps", "remove", { name = "app" }))
  c:run_for(5000)
  t.eq(count_keys(), 2)
end, LONG)

t.it("starts afresh if its app is purged and deployed again at once [slow]", function()
  local _ <close> = start("singleton", 40)
  local absent = c:wait_leader().id % 3 + 1
  run_until_second(20)
  c:stop(absent)
  run_until_second(30)
  t.ok(c:propose("mk.apps", "remove", { name = "app" }))
  deploy("singleton", 40)
  run_until_second(45)
  c:restart(absent) -- This node must not delete the new key.
  run_until_second(55)
  deploy("while_leader", 40)
  run_until_second(90)
  expect_calls({ 70 }, 5)
end, LONG)

t.it("starts afresh if its app is deployed again while the purged one stops [slow]", function()
  local _ <close> = start("singleton", 40, { n = 1 })
  local source = TIMER:format("singleton", 40000, "digest")
    .. "mk.task.spawn(function() mk.task.defer(function() mk.task.sleep(1000) end) idle() end)"
  t.ok(c:deploy("app", SOURCE, { config = { source = source }, trial_ms = 0 }))
  run_until_second(30)
  t.ok(c:propose("mk.apps", "remove", { name = "app" }))
  deploy("singleton", 40)
  run_until_second(90)
  expect_calls { 70 }
end, LONG)
