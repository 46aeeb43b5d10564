-- The order in which a failed or canceled task ends: first its children, then its deferred
-- functions.
-- A lock that is closed on the way outlasts the programs that were started under it.
local t = require "moonkeeper.test"

t.requires "sim"

local SLOW = { stop_ms = 1000 }
local STUBBORN = { ignores_stop = true }

local function start(work_options, n)
  local c = t.cluster { n = n or 1 }
  c:allow_errors "broken"
  c:allow_errors "did not exit in time"
  c:program("work", work_options)
  c:program("undo", { run_ms = 800 })
  c:start()
  return c, c:wait_leader()
end

local function check_undo_follows_work(c)
  local undo = c:run_until(function()
    local run = c:programs("undo")[1]
    return run and run.ended_ms and run
  end, 20000, "the deferred function has run")
  t.eq(undo.code, 0, "the deferred function had enough time")
  t.le(c:programs("work")[1].ended_ms or math.huge, undo.started_ms)
end

local PRELUDE = [[
  local function work() mk.exec.run({ "work" }, { stop_ms = 60000 }) end
  local function undo() mk.exec.run { "undo" } end
]]

-- Ways to run `work` in a descendant of the task that defers `undo`.
local BODIES = {
  { "a child", "mk.task.defer(undo) mk.task.spawn(work) mk.task.sleep(60000)" },
  { "a child that outlasts the function", "mk.task.defer(undo) mk.task.spawn(work)" },
  { "a scope", "mk.task.defer(undo) mk.task.scope(work)" },
  { "map", "mk.task.defer(undo) mk.task.map({ 1 }, 1, work)" },
  { "with_timeout", "mk.task.defer(undo) mk.task.with_timeout(60000, work)" },
  { "a lock's function", "mk.task.defer(undo) mk.lock.with('l', work)" },
  {
    "the child of a scope",
    "mk.task.scope(function() mk.task.defer(undo) mk.task.spawn(work) end)",
  },
  {
    "a grandchild",
    "mk.task.spawn(function() mk.task.defer(undo) mk.task.scope(work) end) mk.task.sleep(60000)",
  },
}

local function interrupt(leader, body, template)
  t.ok(
    leader:eval(("%s local function body() %s end %s return true"):format(PRELUDE, body, template))
  )
end

local CANCEL = "local task = mk.task.spawn(body) mk.task.sleep(500) task:cancel()"

for _, body in ipairs(BODIES) do
  t.it("a canceled task waits for " .. body[1], function()
    local c <close>, leader = start(SLOW)
    interrupt(leader, body[2], CANCEL)
    check_undo_follows_work(c)
  end)

  t.it("a deferred function survives the kill of " .. body[1], function()
    local c <close>, leader = start(STUBBORN)
    interrupt(leader, body[2], CANCEL)
    check_undo_follows_work(c)
  end)

  t.it("a deferred function gets back the time taken by " .. body[1], function()
    local c <close>, leader = start { stop_ms = 4900 }
    interrupt(leader, body[2], CANCEL)
    check_undo_follows_work(c)
  end)
end

for _, case in ipairs { { "a slow child", SLOW }, { "a child that must be killed", STUBBORN } } do
  local MAPPED = "mk.task.defer(undo) mk.task.map({ 1 }, 1, work)"

  t.it("a failed task waits for " .. case[1], function()
    local c <close>, leader = start(case[2])
    local body = "mk.task.defer(undo) mk.task.spawn(work) mk.task.sleep(500) error 'broken'"
    interrupt(leader, body, "mk.task.spawn(body)")
    check_undo_follows_work(c)
  end)

  t.it("a singleton that is stopped waits for " .. case[1], function()
    local c <close>, leader = start(case[2])
    interrupt(
      leader,
      MAPPED,
      "local s = mk.singleton('s', body) mk.timer.after(3000, function() s:stop() end)"
    )
    check_undo_follows_work(c)
  end)

  t.it("a singleton that is stopped waits for " .. case[1] .. ", which has a child", function()
    local c <close>, leader = start(case[2])
    local body = [[mk.task.defer(undo)
      mk.task.scope(function()
        mk.task.spawn(mk.task.defer, function() mk.task.sleep(3100) end)
        work()
      end)]]
    interrupt(
      leader,
      body,
      "local s = mk.singleton('s', body) mk.timer.after(3000, function() s:stop() end)"
    )
    check_undo_follows_work(c)
  end)

  t.it("a leadership transfer waits for " .. case[1], function()
    local c <close>, leader = start(case[2], 3)
    interrupt(
      leader,
      MAPPED,
      "mk.while_leader('w', body) mk.task.sleep(500) mk.task.spawn(mk.raft.transfer_leadership)"
    )
    check_undo_follows_work(c)
    c:run_until(function()
      return c:wait_leader() ~= leader
    end, 5000, "the leadership has moved")
  end)
end

for _, kind in ipairs { "while_leader", "singleton" } do
  t.it("a slow child leaves time to the deferred functions of an isolated " .. kind, function()
    local c <close>, leader = start(STUBBORN, 3)
    local body = "mk.task.defer(function() mk.emit 'test.deferred' end) mk.task.scope(work)"
    interrupt(leader, body, ("mk.%s('w', body)"):format(kind))
    c:run_until(function()
      return c:programs("work")[1]
    end, 10000, "the work has started")
    c:isolate(leader.id)
    c:run_until(function()
      return c:events({ name = "test.deferred" })[1]
    end, 30000, "the deferred function has run")
  end)
end

t.it("failed work does not wait for a timer that is started while it ends", function()
  local c <close>, leader = start(SLOW)
  local body = [[
    mk.task.defer(undo)
    mk.task.spawn(function()
      mk.task.defer(function() mk.timer.every(1000, os.time) end)
      work()
    end)
    mk.task.sleep(500)
    error "broken"]]
  interrupt(leader, body, "mk.while_leader('w', body, { on_error = 'stop' })")
  check_undo_follows_work(c)
end)

t.describe("a lock with <close>", function()
  local LOCK = "local lock <close> = assert(mk.lock.acquire 'l') "
  local CONTEND = " mk.task.sleep(200) mk.task.spawn(mk.lock.with, 'l', undo)"

  for _, case in ipairs {
    { "a cancellation", "work()" },
    { "a cancellation that is caught", "pcall(work)" },
    { "a cancellation of a child", "mk.task.map({ 1 }, 1, work)" },
    { "an error", "mk.exec.spawn { 'work' } error 'broken'" },
  } do
    t.it("outlasts its program after " .. case[1], function()
      local c <close>, leader = start(SLOW)
      interrupt(leader, LOCK .. case[2], CANCEL .. CONTEND)
      check_undo_follows_work(c)
      t.lt(c:programs("undo")[1].started_ms, c:programs("work")[1].ended_ms + 200)
    end)
  end

  for _, case in ipairs {
    { "an earlier program", "mk.exec.spawn { 'work' } pcall(function() %s error 'broken' end)" },
    { "a later program", "pcall(function() %s error 'broken' end) mk.exec.spawn { 'work' }" },
    {
      "the program of an earlier task",
      "mk.task.spawn(function() mk.task.sleep(100) work() end) "
        .. "pcall(function() %s mk.task.sleep(300) error 'broken' end)",
    },
  } do
    t.it("is released at once in spite of " .. case[1], function()
      local c <close>, leader = start(SLOW)
      interrupt(
        leader,
        case[2]:format(LOCK) .. " mk.task.sleep(60000)",
        "mk.task.spawn(body)" .. CONTEND
      )
      c:run_for(1000)
      t.eq(#c:programs "undo", 1)
      t.eq(c:programs("work")[1].ended_ms, nil)
    end)
  end

  for _, spawn in ipairs { "spawn", "spawn_daemon" } do
    t.it("moves without an overlap or a delay when an app restarts a task of " .. spawn, function()
      local script =
        { script = "tests/scenarios/scripts/closed_lock.lua", config = { spawn = spawn } }
      local c <close> = t.cluster { scripts = { script } }
      c:program("work", SLOW)
      c:start()
      local first = c:run_until(function()
        return c:programs("work")[1]
      end, 10000, "the program runs")
      t.ok(c:reload(first.node, { force = true }))
      c:run_for(500)
      local runs = c:programs "work"
      t.eq(#runs, 2)
      t.le(runs[1].ended_ms, runs[2].started_ms)
    end)
  end
end)

t.it("a pause of the node does not count against the time of deferred functions", function()
  local c <close> = t.cluster { n = 1 }
  c:allow_errors "deferred functions timed out"
  c:start()
  local node = c:wait_leader()
  t.ok(node:eval [[
    cleaner = mk.task.spawn(mk.task.defer, function() mk.task.event():wait() end)
    return true]])
  c:run_for(1000)
  c:pause(1)
  c:run_for(8000)
  c:resume(1)
  c:run_for(3500)
  t.eq(node:eval "return cleaner:is_done()", false)
  c:run_for(1000)
  t.eq(node:eval "return cleaner:is_done()", true)
end, { modes = { "sim" } })

t.it("a cancellation during a deferred function does not excuse its failure", function()
  local c <close> = t.cluster { n = 1 }
  c:allow_errors "undelivered"
  c:start()
  local leader = c:wait_leader()
  t.ok(leader:eval [[
    calls = 0
    mk.kv.subscribe("out", "in/", function()
      calls = calls + 1
      mk.task.with_timeout(1000, function()
        mk.task.spawn(mk.task.defer, function() mk.task.sleep(20) error "undelivered" end)
        mk.task.sleep(10)
      end)
    end)
    return mk.kv.set("in/1", true) ]])
  c:run_for(3000)
  t.ge(leader:eval "calls", 2)
end)
