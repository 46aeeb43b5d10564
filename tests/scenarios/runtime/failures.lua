-- An uncaught error in any task fails the work that owns the task, and is reported when it is
-- raised.
local t = require "moonkeeper.test"

local SIM = { modes = { "sim" }, seeds = 2 }

local function start(source)
  local c = t.cluster { n = 1, limits = { script_budget_ms = 20 } }
  c:allow_errors()
  c:start()
  t.ok(
    c:wait_leader()
      :eval("local function boom() error('boom', 0) end\n" .. source .. "\nreturn true")
  )
  return c
end

local function count(c, name)
  return #c:events { name = name }
end

local function has_problem(c, code)
  for _, problem in ipairs(c:node(1):status().problems) do
    if problem.code == code then
      return true
    end
  end
  return false
end

-- Each owner runs work() again one second after a failure.
local OWNERS = {
  while_leader = "mk.while_leader('w', work)",
  singleton = "mk.singleton('s', work)",
  lock = [[mk.task.spawn(function()
    while true do
      local ok, err = pcall(mk.lock.with, "l", work)
      assert(not ok and (err == "boom" or err.message:find "CPU"), "the lock returned another result")
      mk.task.sleep(1000)
    end
  end)]],
  subscription = "mk.kv.subscribe('s', 'k', work, { retry_ms = 1000 }) mk.kv.set('k', 1)",
}

local FAULTS = {
  ["a child"] = "mk.task.spawn(boom)",
  ["a grandchild"] = "mk.task.spawn(function() mk.task.spawn(boom) mk.task.sleep(1e6) end)",
  ["a grandchild in a scope"] = "mk.task.scope(mk.task.spawn, mk.task.spawn, boom)",
  ["a deferred function of a child"] = "mk.task.spawn(mk.task.defer, boom)",
  ["a child that is killed"] = "mk.task.spawn(function() while true do end end)",
}

for owner, run in pairs(OWNERS) do
  t.describe("the work under a " .. owner, function()
    local function start_work(body)
      return start(([[
        local function work()
          mk.emit("test.started")
          mk.task.defer(function() mk.task.sleep(500) mk.emit("test.cleaned") end)
          %s
          mk.task.sleep(1e6)
        end
        %s]]):format(body, run))
    end

    for fault, body in pairs(FAULTS) do
      t.it("is restarted after an error in " .. fault, function()
        local c <close> = start_work(body)
        c:run_until(function()
          return count(c, "error") > 0
        end, 1000, "the error is reported")
        t.eq(count(c, "test.cleaned"), 0)
        c:run_for(1000)
        t.eq({ count(c, "test.started"), count(c, "test.cleaned"), count(c, "error") }, { 1, 1, 1 })
        t.eq(has_problem(c, "task_died"), false)
        c:run_until(function()
          return count(c, "test.started") == 2
        end, 2000, "the work is restarted")
      end, SIM)
    end

    t.it("continues after errors that it handles", function()
      local c <close> = start_work [[
        mk.task.spawn(boom):join()
        pcall(mk.task.scope, mk.task.spawn, boom)
        pcall(mk.task.with_timeout, 100, boom)
        pcall(mk.lock.with, "inner", boom)
        mk.task.scope(function() pcall(mk.task.scope, boom) mk.task.sleep(1) end)
        mk.task.spawn(mk.task.sleep, 1e6):cancel()
        mk.emit("test.continued")
      ]]
      c:run_for(5000)
      t.eq(
        { count(c, "test.started"), count(c, "test.continued"), count(c, "test.cleaned") },
        { 1, 1, 0 }
      )
      t.eq(count(c, "error"), 0)
    end, SIM)

    -- The timers under a lock belong to its caller, which also receives its errors.
    if owner ~= "lock" then
      for fault, body in pairs {
        ["a timer"] = "mk.timer.every(10, boom)",
        ["its function"] = "boom()",
      } do
        t.it("reports an error in " .. fault .. " before its cleanup", function()
          local c <close> = start_work(body)
          c:run_until(function()
            return count(c, "test.cleaned") > 0
          end, 2000)
          local errors = c:events { name = "error" }
          t.eq({ #errors, errors[1].message }, { 1, "boom (at eval:1)" })
          t.match(errors[1].traceback, "eval:1:")
          t.lt(errors[1].time_ms, c:events { name = "test.cleaned" }[1].time_ms - 400)
          c:run_until(function()
            return count(c, "test.started") == 2
          end, 2000, "the work is restarted")
        end, SIM)
      end
    end
  end)
end

t.describe("an error in a block", function()
  local PROLOGUE = [[
    local function clean() mk.task.sleep(500) mk.emit("test.cleaned") end
    local function fail() mk.task.defer(clean) boom() end
    local function linger() mk.task.defer(clean) mk.task.sleep(1e6) end
  ]]
  for name, body in pairs {
    ["mk.lock.with"] = "mk.lock.with('l', fail)",
    ["with_timeout"] = "mk.task.with_timeout(1e6, fail)",
    ["a scope's function"] = "mk.task.scope(function() mk.task.spawn(linger) mk.task.sleep(1) boom() end)",
    ["a task of a scope"] = "mk.task.scope(function() mk.task.spawn(linger) mk.task.spawn(boom) end)",
    ["nested blocks"] = "mk.lock.with('l', function() mk.task.map({ 1 }, 1, fail) end)",
    ["the scope of a <close> variable"] = "local _ <close> = setmetatable({}, { __close = clean }) boom()",
  } do
    t.it("is reported once, before the cleanup of " .. name, function()
      local c <close> = start(PROLOGUE .. "mk.task.spawn(function() " .. body .. " end)")
      c:run_for(2000)
      local errors = c:events { name = "error" }
      t.eq({ #errors, errors[1].message }, { 1, "boom (at eval:1)" })
      t.match(errors[1].traceback, "eval:1:")
      t.lt(errors[1].time_ms, c:events { name = "test.cleaned" }[1].time_ms - 400)
    end, SIM)

    t.it("is not reported if it is caught outside " .. name, function()
      for _, catch in ipairs {
        "pcall(run)",
        "xpcall(run, tostring)",
        "mk.task.spawn(run):join()",
        "coroutine.resume(coroutine.create(run))",
        "pcall(mk.task.scope, mk.task.spawn, run)",
      } do
        local c <close> = start(
          ("%s local function run() %s end mk.task.spawn(function() %s end)"):format(
            PROLOGUE,
            body,
            catch
          )
        )
        c:run_for(2000)
        t.eq(count(c, "error"), 0, catch)
      end
    end, SIM)
  end

  t.it("does not hide a different error that its cleanup raises", function()
    local c <close> = start [[
      mk.task.spawn(function()
        local _ <close> = setmetatable({}, { __close = function() error("again", 0) end })
        mk.task.scope(boom)
      end)
    ]]
    c:run_for(100)
    local errors = c:events { name = "error" }
    t.eq(
      { #errors, errors[1].message, errors[2].message },
      { 2, "boom (at eval:1)", "again (at eval:3)" }
    )
  end, SIM)
end)

t.describe("on_error", function()
  t.it("applies to a task that fails after the function has returned", function()
    local c <close> = start [[
      mk.while_leader("w", function(lead)
        mk.emit("test.started")
        mk.task.spawn(function() mk.task.sleep(100) boom() end)
      end, { on_error = "step_down" })
    ]]
    c:run_until(function()
      return count(c, "step_down") > 0
    end, 1000)
  end, SIM)

  t.it("applies to a hook of the leadership", function()
    local c <close> = start [[
      hook = mk.while_leader("w", function(lead)
        mk.on("test.event", boom)
        mk.emit("test.event")
      end, { on_error = "stop" })
    ]]
    c:run_for(100)
    t.match(t.ok(c:node(1):eval "return tostring(hook)"), "%(off%)")
  end, SIM)

  t.it("does not apply when a nested lock handles the failure", function()
    local c <close> = start [[
      mk.while_leader("w", function()
        local _, err = pcall(mk.lock.with, "l", function() mk.task.spawn(boom) mk.task.sleep(1e6) end)
        mk.emit("test.caught", err)
      end)
    ]]
    c:run_for(5000)
    t.eq({ count(c, "test.caught"), c:events { name = "test.caught" }[1].payload }, { 1, "boom" })
  end, SIM)
end)

t.it("a subscription handler can ask for a retry without an error", function()
  local c <close> = start [[
    mk.kv.subscribe("s", "k", function()
      mk.emit("test.started")
      return mk.kv.retry "the service is down"
    end)
    mk.kv.set("k", 1)
  ]]
  c:run_for(2000)
  t.ge(count(c, "test.started"), 3)
  t.eq({ count(c, "error"), has_problem(c, "app_report") }, { 0, true })
end, SIM)

t.it("the deferred functions of a canceled task can use blocks, which end with the task", function()
  local c <close> = t.cluster { n = 1 }
  c:allow_errors "^killed"
  c:start()
  local steps = t.ok(c:wait_leader():eval [[
    local steps = {}
    local function step(name)
      mk.task.sleep(10)
      table.insert(steps, name)
    end
    local task = mk.task.spawn(function()
      mk.task.defer(function()
        mk.task.with_timeout(100, step, "with_timeout")
        mk.task.scope(function() mk.task.spawn(step, "scope") end)
        mk.task.with_timeout(20000, function()
          mk.task.sleep(6000)
          step "after the grace period"
        end)
      end)
      mk.task.sleep(60000)
    end)
    mk.task.sleep(1)
    task:cancel()
    mk.task.sleep(10000)
    return steps
  ]])
  t.eq(steps, { "with_timeout", "scope" })
end, { modes = { "sim" } })

t.it("a further cancellation does not interrupt a block in a deferred function", function()
  local c <close> = t.cluster { n = 1 }
  c:start()
  t.eq(
    t.ok(c:wait_leader():eval [[
    local steps, entered = {}, mk.task.event()
    local function work(name)
      mk.task.defer(function()
        mk.task.with_timeout(1000, function()
          entered:set()
          mk.task.sleep(100)
          table.insert(steps, name)
        end)
      end)
      if name == "task" then mk.task.sleep(60000) end
    end
    local task = mk.task.spawn(work, "task")
    mk.task.sleep(1)
    task:cancel()
    entered:wait()
    task:cancel()
    task:join()
    entered:clear()
    local hook = mk.while_leader("work", function() work "leader" end)
    entered:wait()
    hook:remove()
    mk.task.sleep(200)
    return steps
  ]]),
    { "task", "leader" }
  )
end, { modes = { "sim" } })
