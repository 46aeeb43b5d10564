-- A callback runs its programs under the leases of the work that has registered it.
local app = require "lib.source_app"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.requires "sim"

local PROGRAMS = { server = { stdout = "ready\n" }, work = { stop_ms = 300 } }
local REFUSAL = "cannot run work: the exclusive work .* has ended. Register the callback outside"

-- Each of these calls body() on one node at a time.
local WORK = {
  singleton = "mk.singleton('s', body)",
  while_leader = "mk.while_leader('w', body)",
  ["lock.with"] = [[mk.task.spawn(function()
    while true do pcall(mk.lock.with, "l", body) mk.task.sleep(1000) end
  end)]],
  ["an exclusive queue"] = [[
    local queue = mk.queue "q"
    queue:define("job", { run = body, exclusive = true, retries = 5 })
    mk.timer.after(100, function() queue:submit("job", nil, { idempotency_key = "k" }) end)]],
}

-- Each of these registers fn(). The function `poke` causes a call, if one is needed.
local CALLBACKS = {
  timer = { "mk.timer.every(1000, fn)" },
  on_output = { "mk.exec.spawn({ 'server' }, { on_output = fn })" },
  ["a task of on_output"] = {
    "mk.exec.run({ 'server' }, { on_output = function() mk.task.spawn(fn) end })",
  },
  monitor = { "mk.health.monitor(fn, { interval_ms = 1000 })", outlives = true },
  ["a timer of a monitor"] = {
    "mk.health.monitor(function() timer = timer or mk.timer.every(1000, fn) end)",
    outlives = true,
  },
  hook = {
    "mk.on('my.event', fn, { timeout_ms = 0 })",
    poke = function(node)
      node:eval "mk.emit 'my.event'"
    end,
  },
  route = {
    "mk.http.route('GET', '/x', fn, { timeout_ms = 3600000 })",
    outlives = true,
    poke = function(node)
      node:http("GET", "/x", nil, { timeout_ms = 3600000 })
    end,
  },
  command = {
    "mk.command('x', fn, { help = 'Work' })",
    poke = function(node)
      node:call("app", "x")
    end,
  },
  handler = {
    "mk.cluster.handle('x', fn)",
    outlives = true,
    poke = function(node)
      node:eval "return mk.cluster.call(mk.info().id, 'x', nil, 3600000)"
    end,
  },
}

local function start(work, registration, n)
  local source = [[
    local is_busy
    local function fn()
      if is_busy then return end -- Requests must not overlap on one host either.
      is_busy = true
      mk.task.defer(function() is_busy = false end)
      mk.exec.run({ "work" }, { check = true })
    end
    local function body() %s idle() end
    %s]]
  return app.start(source:format(registration, work), PROGRAMS, n)
end

-- Waits until the program has been started once more, and returns that run.
local function await_run(c, callback)
  local count = #c:programs "work"
  return c:run_until(function()
    for _, node in ipairs(callback.poke and c:nodes() or {}) do
      mk.task.spawn_daemon(callback.poke, node)
    end
    c:run_for(2000)
    return c:programs("work")[count + 1]
  end, 90000, "the program starts")
end

local function is_refused(c)
  for _, event in ipairs(c:events { name = "error" }) do
    if event.message:find(REFUSAL) then
      return true
    end
  end
  return false
end

for work_name, work in pairs(WORK) do
  for name, callback in pairs(CALLBACKS) do
    local speed = (work_name == "lock.with" or name == "monitor") and "[slow]" or "[long]"
    t.it(("%s within %s runs on one host %s"):format(name, work_name, speed), function()
      local c <close> = start(work, callback[1], 3)
      local first = c:programs("work")[1] or await_run(c, callback)
      c:isolate(first.node)
      await_run(c, callback)
      c:heal()
      c:run_for(5000)
      c:check_no_overlap { program = "work" }
      t.ok(is_refused(c) or not callback.outlives, "the former holder reports the refusal")
    end, { timeout_ms = 300000 })
  end
end

for name, callback in pairs(CALLBACKS) do
  t.it(("%s has the lease as a function of coroutine.wrap [slow]"):format(name), function()
    local registration = "local fn = coroutine.wrap(fn) " .. callback[1]
    local c <close> = start(WORK.singleton, registration, 1)
    t.ok((c:programs("work")[1] or await_run(c, callback)).env.MOONKEEPER_FENCE)
  end)
end

t.it("a planned handover waits for the program of a monitor [slow]", function()
  local c <close> = start(WORK.while_leader, CALLBACKS.monitor[1], 3)
  t.ok(c:transfer())
  c:run_for(3000)
  local runs = c:programs "work"
  t.eq({ #runs, runs[1].code }, { 2, 0 }, "the program has stopped gracefully")
  t.le(runs[1].ended_ms, runs[2].started_ms)
end)

t.it("a callback outlives its lock, but runs no program without a lease of its own", function()
  local c <close> = app.start(
    [[
    local function work() return mk.exec.run({ "work" }, { check = true }) end
    assert(mk.lock.with("l", function()
      return mk.on("my.event", function()
        note(select(2, pcall(work)).message)
        note(assert(mk.lock.with("own", work)).code)
        note(assert(mk.task.spawn_daemon(work):join()).code)
      end)
    end))
    mk.emit "my.event"]],
    { work = { run_ms = 10 } }
  )
  local notes = app.list_notes(c)
  t.match(notes[1], REFUSAL)
  t.eq({ notes[2], notes[3] }, { 0, 0 })
end)

t.it(
  "the program of a callback stops with the call, and has the fence of the work [slow]",
  function()
    local c <close> = app.start(
      [[mk.singleton("s", function(held)
      note(tostring(held.token))
      mk.health.monitor(function() mk.exec.spawn { "work" } end, { interval_ms = 3600000 })
    end)]],
      PROGRAMS
    )
    c:run_for(500)
    local run = c:programs("work")[1]
    t.eq({ run.code, run.env.MOONKEEPER_FENCE }, { 0, app.list_notes(c)[1] })
  end
)

t.it("the program of a callback is killed with the call [slow]", function()
  local c <close> = app.start(
    [[mk.singleton("s", function()
      mk.health.monitor(function()
        mk.exec.spawn({ "stubborn" }, { stop_ms = 60000 })
      end, { interval_ms = 1000 })
    end)]],
    { stubborn = { ignores_stop = true } }
  )
  c:run_for(15000)
  local runs = c:programs "stubborn"
  t.eq(runs[1].signal, "KILL")
  t.le(runs[1].ended_ms, runs[2].started_ms)
end)

for name, template in pairs {
  ["a task"] = "mk.task.spawn(%s)",
  ["a callback"] = "mk.lock.with('l', function() mk.on('my.event', %s) mk.emit 'my.event' idle() end)",
} do
  t.it(("the last deferred function of %s stops its program gracefully"):format(name), function()
    local fn = [[function()
      mk.task.defer(function() mk.exec.spawn { "work" } end)
      mk.exec.spawn { "server" }
    end]]
    local c <close> = app.start(template:format(fn), PROGRAMS)
    c:run_for(500)
    t.eq(c:programs("work")[1].code, 0)
  end)
end

t.it("a callback fails if the end of the work stops its program [slow]", function()
  local c <close> = app.start(
    [[mk.lock.with("l", function()
      mk.on("my.event", function() note(select(2, pcall(mk.exec.run, { "work" })).message) end)
      mk.on("my.event", function() note(select(2, mk.exec.spawn({ "work" }):wait()).code) end)
      mk.emit "my.event"
      mk.task.sleep(50)
    end)]],
    PROGRAMS
  )
  t.match(app.list_notes(c)[1], "^cannot finish work: the exclusive work")
  t.eq(app.list_notes(c)[2], "fenced")
end)

t.it("a loop of timed waits ends if the work has ended before the last on_output [slow]", function()
  local source = [[
    local singleton = mk.singleton("s", function()
      mk.health.monitor(function()
        local process = mk.exec.spawn({ "talk" }, { on_output = idle })
        mk.task.sleep(50)
        mk.emit "my.stop"
        mk.task.sleep(200)
        note(select(2, pcall(function()
          while not process:wait(10) do note "waiting" mk.task.sleep(100) end
        end)).code)
        return {}
      end)
      idle()
    end)
    mk.on("my.stop", function() singleton:stop() end)]]
  local c <close> = app.start(source, { talk = { stdout = "text\n", run_ms = 10 } })
  c:run_for(500)
  t.eq(app.list_notes(c), { "waiting", "fenced" })
end)

t.it("a timer that polls gets the error that another line has received [slow]", function()
  local source = [[
    local process = mk.exec.spawn({ "talk" }, { on_output = function() error("bad", 0) end })
    mk.task.spawn(function() note(select(2, process:wait())) end)
    local function poll() note(select(2, process:wait(0))) end
    mk.timer.after(100, poll)
    mk.timer.after(200, function() note((pcall(poll))) end)]]
  local c <close> = app.start(source, { talk = { stdout = "text\n", run_ms = 10 } })
  c:run_for(500)
  t.eq(app.list_notes(c), { "bad", "bad", false })
end)

t.it("a planned handover of on_output's program is no error [slow]", function()
  local body = "mk.exec.run({ 'server' }, { on_output = function() mk.exec.run { 'work' } end })"
  local c <close> = start(WORK.while_leader, body, 3)
  t.ok(c:transfer())
  c:run_for(3000)
  t.eq({ #c:programs "work", c:events { name = "error" } }, { 2, {} })
  c:check_no_overlap { program = "work" }
end)

for name, on_output in pairs {
  ["the program"] = "work",
  ["the task"] = "function() mk.task.spawn(work) end",
} do
  t.it(("a call waits for %s of on_output [slow]"):format(name), function()
    local source = [[
      local function work() note(mk.exec.run({ "work" }).signal or "finished") end
      mk.lock.with("l", function() mk.exec.run({ "talk" }, { stdout = "log", on_output = %s }) end)
      note "released"]]
    local programs = { talk = { stdout = "text\n", run_ms = 10 }, work = { run_ms = 8000 } }
    local c <close> = app.start(source:format(on_output), programs)
    c:run_for(7000)
    t.eq(app.list_notes(c), {})
    c:run_for(1000)
    t.eq(app.list_notes(c), { "finished", "released" })
  end)
end

t.it("a timer of on_output has the leases of the work after the output has ended [slow]", function()
  local c <close> = app.start(
    [[mk.singleton("s", function()
      local function on_output() mk.timer.after(100, function() mk.exec.run { "work" } end) end
      mk.task.spawn(mk.exec.run, { "talk" }, { on_output = on_output })
    end)]],
    { talk = { stdout = "text\n", run_ms = 10 }, work = {} }
  )
  t.ok(c:programs("work")[1].env.MOONKEEPER_FENCE)
end)

for name, registration in pairs {
  timer = "mk.timer.every(100, fn)",
  ["timer in a block"] = "mk.task.with_timeout(1000, mk.timer.every, 100, fn)",
  hook = "mk.on('my.tick', fn)",
} do
  t.it(("a %s of on_output ends with the work [slow]"):format(name), function()
    local source = [[
      local function fn() note "called" end
      mk.timer.every(100, function() mk.emit "my.tick" end)
      mk.while_leader("w", function()
        mk.exec.run({ "server" }, { on_output = function() %s end })
      end)]]
    local c <close> = app.start(source:format(registration), PROGRAMS, 3)
    local former = c:wait_leader().id
    t.ok(c:transfer())
    c:run_for(1000)
    local count = #c:events { name = "my.note", node = former }
    c:run_for(1000)
    t.ok(count > 0)
    t.eq(#c:events { name = "my.note", node = former }, count)
  end)
end

-- Each body passes the output of a program to store(), which ends after 8 s.
for name, body in pairs {
  ["a timer"] = "mk.exec.run(TALK, { on_output = function() mk.timer.after(1, store) end })",
  ["a lock"] = "mk.exec.run(TALK, { on_output = function() mk.lock.with('l', store) end })",
  ["a deferred function"] = [[mk.exec.run(TALK, { on_output = function()
    mk.task.sleep(4000)
    mk.task.defer(function() store(4000) end)
  end })]],
  ["nested processes"] = [[local function talk(fn) mk.exec.spawn(TALK, { on_output = fn }):wait() end
    talk(function() talk(function() talk(function() store() end) end) end)]],
  ["an awaited process"] = "mk.exec.spawn(TALK, { on_output = store }):wait()",
  ["a stopped process"] = "mk.exec.spawn({ 'server' }, { on_output = store }) mk.task.sleep(100)",
} do
  t.it(("a run is not done while on_output works, with %s [slow]"):format(name), function()
    local source = [[
      local TALK = { "talk" }
      local function store(ms) mk.task.sleep(tonumber(ms) or 8000) assert(mk.kv.set("stored", true)) end
      mk.queue("q"):define("job", { run = function() %s end })]]
    local programs = { talk = { stdout = "text\n", run_ms = 10 }, server = PROGRAMS.server }
    local c <close> = app.start(source:format(body), programs)
    local id = c:node(1):eval "assert(mk.queue('q'):submit 'job')"
    c:run_for(6000)
    c:stop(1)
    c:restart(1)
    c:run_until(function()
      return c:node(1):eval("mk.queue('q'):get(...).state == 'done'", id)
    end, 60000, "the run is done")
    t.eq(c:node(1):eval "mk.kv.get 'stored'", true)
  end)
end

t.it("an app that has the name of the library keeps its leases [slow]", function()
  local c <close> = t.cluster {}
  c:program("server", PROGRAMS.server)
  c:program("work", PROGRAMS.work)
  c:start()
  t.ok(c:deploy("moonkeeper", "tests/scenarios/scripts/output_program.lua", { trial_ms = 0 }))
  c:run_for(2000)
  t.ok(c:programs("work")[1].env.MOONKEEPER_FENCE)
end)

for _, work_name in ipairs { "singleton", "lock.with" } do
  t.it(("a queue that %s defines stops with it [slow]"):format(work_name), function()
    local body = [[
      local queue = mk.queue "jobs"
      queue:define("job", fn)
      mk.task.sleep(100)
      assert(queue:submit "job")]]
    local c <close> = start(WORK[work_name], body, 3)
    c:isolate((c:programs("work")[1] or await_run(c, {})).node)
    await_run(c, {})
    c:check_no_overlap { program = "work" }
  end, { timeout_ms = 300000 })
end

t.it("on_output runs its programs under an acquired lock [slow]", function()
  local c <close> = app.start(
    [[mk.task.spawn(function()
      local _ <close> = assert(mk.lock.acquire "l")
      mk.exec.run({ "server" }, { on_output = function() mk.exec.run { "work" } end })
    end)]],
    PROGRAMS,
    3
  )
  c:isolate(c:programs("work")[1].node)
  await_run(c, {})
  c:check_no_overlap { program = "work" }
end, { timeout_ms = 300000 })

t.it("lock.with warns only about a repeating timer that has never fired [slow]", function()
  local c <close> = app.start [[
    mk.lock.with("l", function()
      mk.timer.every(10, os.time)
      mk.timer.every(1000, os.time):cancel()
      mk.timer.every(1000, os.time)
      mk.task.sleep(20)
    end)]]
  local logs = c:node(1):eval 'return require("moonkeeper.core").request("app_logs", "n1", "app")'
  t.eq(#logs.lines, 1)
  t.match(mk.json.encode(logs.lines[1]), "before it had fired")
  t.match(mk.json.encode(logs.lines[1]), "app:4")
end)
