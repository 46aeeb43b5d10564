-- A successful call never drops a task. This file has the edges of that rule, and the reports about
-- a call that a child keeps open. endings.lua has the general table.
local app = require "lib.source_app"
local t = require "moonkeeper.test"

t.requires "sim"

-- Each of these calls fn, and notes "ok" or the error.
local CALLERS = {
  map = "mk.task.spawn(function() report(pcall(mk.task.map, { 1 }, 1, fn)) end)",
  with_timeout = "mk.task.spawn(function() report(pcall(mk.task.with_timeout, 3600000, fn)) end)",
  ["lock.with"] = "mk.task.spawn(function() report(pcall(mk.lock.with, 'l', fn)) end)",
  queue = [[
    local queue = mk.queue "q"
    queue:define("job", { run = fn, timeout_ms = 3600000 })
    mk.timer.after(200, function()
      local run = assert(queue:wait((assert(queue:submit "job"))))
      report(run.state == "done", run.error)
    end)]],
}

local function start(caller, body)
  return app.start(([[local function fn() %s end
    local function report(ok, err) note(ok and "ok" or tostring(err)) end
    %s]]):format(body, CALLERS[caller]))
end

for caller in pairs(CALLERS) do
  t.describe(caller .. " [slow]", function()
    for name, body in pairs {
      ["a child"] = "mk.task.spawn(function() mk.task.sleep(100) error('boom', 0) end)",
      ["a grandchild"] = "mk.task.spawn(mk.task.spawn, error, 'boom')",
      ["a deferred function's child"] = "mk.task.defer(function() mk.task.spawn(error, 'boom') end)",
    } do
      t.it("fails with the error of " .. name, function()
        local c <close> = start(caller, body .. " mk.task.spawn(mk.task.sleep, 50)")
        c:run_for(1000)
        t.eq({ app.list_notes(c), #c:events { name = "error" } }, { { "boom" }, 1 })
      end)
    end

    for name, body in pairs {
      ["joins a failed child"] = "mk.task.spawn(error, 'boom'):join()",
      ["closes a loop"] = "local _ <close> = mk.task.spawn(idle) mk.task.sleep(10)",
      ["closes a timer"] = "local _ <close> = mk.timer.after(3600000, idle)",
      ["defines another queue"] = "mk.queue('other'):define('job', idle)",
      ["starts a singleton and a monitor"] = "mk.singleton('s', idle) mk.health.monitor(function() end)",
    } do
      t.it("succeeds if its function " .. name, function()
        local c <close> = start(caller, body)
        c:run_for(1000)
        t.eq(app.list_notes(c), { "ok" })
      end)
    end

    t.it("warns after a minute about the child that keeps it open", function()
      local c <close> = start(caller, "\nhelper = mk.task.spawn(mk.task.sleep, 70000)")
      c:run_for(55000)
      t.eq(app.find_problem(c, "call_open"), nil)
      c:run_for(10000)
      local problem = t.ok(app.find_problem(c, "call_open"))
      t.eq({ problem.severity, problem.subject }, { "warning", "app/app:2" })
      t.match(problem.remedy, "cancel the task")
      c:run_for(7000)
      t.eq({ app.list_notes(c), app.find_problem(c, "call_open") }, { { "ok" } })
    end, { timeout_ms = 100000 })
  end)
end

local EXPLANATION = "waits for the task started at app:2; .*cancel the task before returning"

t.it("a timeout names the child that has kept the function open", function()
  local c <close> = app.start [[
    local function fn()
      mk.task.spawn(idle)
    end
    note(select(2, mk.task.with_timeout(100, fn)).message)
    note(select(2, mk.task.with_timeout(100, mk.task.map, { 1 }, 1, fn)).message)
    note(select(2, mk.task.with_timeout(100, idle)).message)]]
  local notes = app.list_notes(c)
  t.match(notes[1], EXPLANATION)
  t.match(notes[2], EXPLANATION)
  t.eq(notes[3], "timed out after 100 ms")
end)

t.it("so does the timeout of a hook or a queued function [slow]", function()
  local c <close> = app.start [[
    local function fn()
      mk.task.spawn(idle)
    end
    mk.on("my.event", fn, { timeout_ms = 100 })
    mk.emit "my.event"
    local queue = mk.queue "q"
    queue:define("job", { run = fn, timeout_ms = 100 })
    mk.timer.after(200, function() note(queue:wait((assert(queue:submit "job"))).error) end)]]
  c:run_for(1000)
  t.match(c:events({ name = "error" })[1].message, EXPLANATION)
  t.match(app.list_notes(c)[1], EXPLANATION)
end)

t.it("a time limit does not include the stop of a child that the function has canceled", function()
  local c <close> = app.start(
    [[note(mk.task.with_timeout(100, function()
      local _ <close> = mk.task.spawn(mk.exec.run, { "loser" })
      mk.task.sleep(50)
      return "won"
    end))]],
    { loser = { stop_ms = 300 } }
  )
  t.eq(app.list_notes(c), { "won" })
end)

t.it("the error of a child is reported once if the caller does not catch it [slow]", function()
  local c <close> = app.start [[
    mk.task.spawn(mk.task.with_timeout, 1000, mk.task.spawn, error, "boom")]]
  t.eq(#c:events { name = "error" }, 1)
  t.ok(app.find_problem(c, "task_died"))
end)

t.it("the limit of map includes the tasks of a call [slow]", function()
  local c <close> = app.start [[
    local running = 0
    mk.task.map({ 1, 2, 3, 4 }, 2, function()
      mk.task.spawn(function()
        running = running + 1
        note(running)
        mk.task.sleep(50)
        running = running - 1
      end)
    end)]]
  t.eq(math.max(table.unpack(app.list_notes(c))), 2)
end)

t.it("the result of a queued function includes what its tasks have added [slow]", function()
  local c <close> = app.start [[
    mk.queue("q"):define("job", function()
      local result = {}
      mk.task.spawn(function() mk.task.sleep(50) result.is_filled = true end)
      return result
    end)]]
  local source = 'local queue = mk.queue "q" return queue:wait((queue:submit "job")).result'
  t.eq(c:node(1):eval(source), { is_filled = true })
end)

t.it("a map whose function is still running is not reported as open [slow]", function()
  local c <close> = app.start [[
    mk.task.map({ 1 }, 1, function() local _ <close> = mk.timer.every(10000, os.time) idle() end)]]
  c:run_for(65000)
  t.eq(app.find_problem(c, "call_open"), nil)
end, { timeout_ms = 100000 })

t.it("a route responds only after all of its deferred functions [slow]", function()
  local c <close> = app.start [[
    mk.http.route("GET", "/x", function()
      mk.task.defer(function() error "boom" end)
      mk.task.defer(function() mk.task.spawn(mk.task.sleep, 100) end)
      return { status = 200 }
    end)]]
  t.eq(c:node(1):http("GET", "/x").status, 500)
end)

t.it("a queue outlives the call that has defined it [slow]", function()
  local c <close> = app.start [[
    mk.task.with_timeout(100, function() mk.queue("q"):define("job", function() end) end)]]
  local source = 'local queue = mk.queue "q" return queue:wait((queue:submit "job"), 1000).state'
  t.eq(c:node(1):eval(source), "done")
end)
