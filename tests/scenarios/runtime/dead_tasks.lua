-- A background task that terminates with an error is reported as a persistent health problem.
local t = require "moonkeeper.test"

local function start(source)
  local c = t.cluster { n = 1 }
  c:allow_errors "boom"
  c:start()
  c:wait_leader()
  t.ok(c:node(1):eval("function boom() error 'boom' end\n" .. source .. "\nreturn true"))
  return c
end

local function find_problem(c)
  c:run_for(2000)
  for _, problem in ipairs(c:node(1):status().problems) do
    if problem.code == "task_died" then
      return problem
    end
  end
end

t.describe("task_died", function()
  t.requires "sim"

  t.it("lasts until the task is started again", function()
    local c <close> = start "function launch(fn) mk.task.spawn(fn) end launch(boom)"
    c:run_for(300000)
    t.match(find_problem(c).cause, "started at eval:2 .*boom")
    c:node(1):eval "launch(function() end)"
    t.eq(find_problem(c), nil)
  end, { timeout_ms = 600000 })

  t.it("lasts until mk.kv.follow starts the task again for the same key", function()
    local c <close> = start [[
      mk.task.spawn(mk.kv.follow, "p/", function(name, value)
        if name then mk.task.spawn(function() assert(value == "good", "boom") end) end
      end)]]
    local function find_problem_after(name, value)
      t.ok(c:propose("kv", "set", { key = "p/" .. name, value = value }))
      return find_problem(c)
    end
    t.ok(find_problem_after("a", "bad"))
    t.ok(find_problem_after("b", "bad"))
    t.ok(find_problem_after("c", "good"))
    t.ok(find_problem_after("b", "good"))
    t.eq(find_problem_after("a", "good"), nil)
  end)

  t.it("is cleared when the script retrieves the error", function()
    local c <close> = start "child = mk.task.spawn(boom)"
    t.ok(find_problem(c))
    c:node(1):eval "child:join()"
    t.eq(find_problem(c), nil)
  end)

  t.it("is cleared when the owner of the task is canceled", function()
    local c <close> =
      start "owner = mk.task.spawn(function()\n mk.task.spawn(boom) mk.task.sleep(1e6) end)"
    t.ok(find_problem(c))
    c:node(1):eval "owner:cancel()"
    t.eq(find_problem(c), nil)
  end)

  t.it("is not reported for timers or handled errors", function()
    local c <close> = start "mk.timer.every(900, boom)\n mk.task.spawn(boom):join()"
    t.eq(find_problem(c), nil)
  end)
end)

-- The library collects the error of a call a moment after the call has ended. A busy app can reach
-- the end of its quantum in between.
for _, case in ipairs {
  { "subscription", "mk.kv.subscribe('s', 'k', fail)" },
  { "singleton", "mk.singleton('s', fail)" },
  { "health monitor", "mk.health.monitor(fail, { interval_ms = 1000 })" },
} do
  t.it(("the failed call of a %s never counts as a dead task [slow]"):format(case[1]), function()
    local c <close> = start([[
      local is_failing = mk.task.event()
      local function fail()
        mk.task.sleep(700)
        is_failing:set()
        boom()
      end
      mk.task.spawn(function()
        while true do
          is_failing:wait()
          is_failing:clear()
          for _ = 1, 5000000 do end
        end
      end)]] .. case[2])
    c:run_for(100)
    t.ok(c:propose("kv", "set", { key = "k", value = true }))
    for _ = 1, 80 do
      c:run_for(100)
      for _, problem in ipairs(c:node(1):status().problems) do
        t.ne(problem.code, "task_died", problem.cause)
      end
    end
    t.ge(#c:events { name = "error" }, 1)
  end, { modes = { "sim" } })
end
