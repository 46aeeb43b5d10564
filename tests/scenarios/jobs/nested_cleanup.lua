-- The cleanup commands of a task's function, and of the locks within it, run after the programs
-- and before the next attempt, however long their time limits are.
local source_app = require "lib.source_app"
local t = require "moonkeeper.test"

t.requires "sim"

local LONG = { timeout_ms = 400000 }
local PROGRAMS = { work = {}, clean = { run_ms = 12000 } }

local APP = [[
  local function work() assert(mk.exec.run({ "work" }, { check = true })) end
  local function defer() mk.exec.defer({ "clean" }, { timeout_ms = 15000 }) end
  local function locked(name, fn) return assert(mk.lock.with(name, { ttl_ms = 60000 }, fn)) end
  mk.queue("q"):define("job", { retries = 1, run = function(_, run)
    if run.attempt > 1 then return work() end
    %s
  end })]]

local SHAPES = {
  { "the function", "defer() work()" },
  {
    "the function, after the start of the program",
    "local p = mk.exec.spawn { 'work' } defer() p:wait()",
  },
  { "a lock", "locked('a', function() defer() work() end)" },
  { "nested locks", "locked('a', function() locked('b', function() defer() work() end) end)" },
}

local function start_task(body, options)
  local c = source_app.start(APP:format(body), PROGRAMS, 3)
  t.ok(c:wait_leader():eval("return (mk.queue('q'):submit('job', nil, ...))", options))
  c:run_for(3000)
  return c, t.ok(c:programs("work")[1], "the program has not started")
end

local function check_order(c)
  local work, clean = c:programs "work", c:programs("clean")[1]
  t.ge(#work, 2)
  t.le(work[1].ended_ms, clean.started_ms)
  t.le(clean.ended_ms, work[2].started_ms)
end

for _, shape in ipairs(SHAPES) do
  local place, body = table.unpack(shape)
  t.describe(("a slow command in %s [slow]"):format(place), function()
    t.it("does not shorten the stall that the task survives", function()
      local c <close> = start_task(body)
      c:partition({ 1 }, { 2 }, { 3 })
      c:run_for(9500)
      c:heal()
      c:run_for(20000)
      t.eq(c:programs("work")[1].ended_ms, nil)
    end, LONG)

    for _, fault in ipairs { "pause", "isolate", "crash" } do
      t.it("runs between the attempts after the fault " .. fault, function()
        local c <close>, first = start_task(body)
        c[fault](c, first.node)
        c:run_for(80000)
        t.eq(#c:programs "work", 2)
        check_order(c)
      end, LONG)
    end

    t.it("runs between the attempts after a timeout", function()
      local c <close> = start_task(body, { run_timeout_ms = 4000 })
      c:run_for(30000)
      check_order(c)
    end, LONG)

    t.it("runs between the attempts after the function has canceled it", function()
      local c <close> =
        start_task(("return mk.task.with_timeout(4000, function() %s end)"):format(body))
      c:run_for(30000)
      check_order(c)
    end, LONG)

    t.it("runs between the attempts after a restart of the app", function()
      local c <close>, first = start_task(body)
      c:reload(first.node, { force = true })
      c:run_for(80000)
      check_order(c)
    end, LONG)
  end)
end

t.it("mk.exec.defer waits through a stall that the task survives [slow]", function()
  local c <close> =
    start_task "mk.exec.spawn { 'work' } mk.task.sleep(3200) defer() note(run.attempt)"
  c:partition({ 1 }, { 2 }, { 3 })
  c:run_for(9500)
  c:heal()
  c:run_for(5000)
  t.eq(source_app.list_notes(c), { 1 })
end, LONG)

t.it("a slow command of one task does not delay the failover of another [slow]", function()
  local c <close> = source_app.start(
    [[
    local queue = mk.queue "q"
    queue:define("plain", { retries = 1, argv = { "work" } })
    queue:define("slow", { retries = 1, run = function()
      mk.exec.defer({ "quick" }, { timeout_ms = 120000 })
    end })]],
    { work = {}, quick = { run_ms = 1 } },
    3
  )
  t.ok(c:node(1):eval "return (mk.queue('q'):submit 'plain')")
  c:run_for(1000)
  local node = c:programs("work")[1].node
  t.ok(
    c:node(1):eval("return (mk.queue('q'):submit('slow', nil, { nodes = { ... } }))", "n" .. node)
  )
  c:run_for(2000)
  c:crash(node, { host = true })
  c:run_for(28000)
  t.eq(#c:programs "quick", 1)
  t.eq(#c:programs "work", 2)
end, LONG)

t.it("the next attempt waits for a failing command until its lock expires [slow]", function()
  local source =
    APP:format "mk.task.with_timeout(4000, locked, 'a', function() defer() work() end) error 'x'"
  local c <close> = source_app.start(source, { work = {}, clean = { run_ms = 100, code = 1 } }, 3)
  t.ok(c:wait_leader():eval "return (mk.queue('q'):submit 'job')")
  c:run_for(80000)
  local work, clean = c:programs "work", c:programs "clean"
  t.eq(#work, 2)
  t.ge(#clean, 2)
  t.le(clean[#clean].ended_ms, work[2].started_ms)
end, LONG)

t.it("a command that does not fit in an enclosing lock is refused", function()
  local c <close> = source_app.start("", { clean = {} }, 1)
  local _, err = c:wait_leader():eval [[
    return mk.lock.with("outer", function()
      return mk.lock.with("inner", { ttl_ms = 60000 }, function()
        return pcall(mk.exec.defer, { "clean" }, { timeout_ms = 20000 })
      end)
    end)]]
  t.match(tostring(err), "does not fit in the lock outer.*Raise its ttl_ms")
  t.eq(c:programs "clean", {})
end)
