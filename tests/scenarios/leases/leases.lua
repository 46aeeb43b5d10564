-- Rules of the lease library that depend on the order of a few steps. singletons.lua tests it under
-- faults.
local fakes = require "lib.fakes"
local mk = require "moonkeeper"
local observe = require "lib.observer"
local t = require "moonkeeper.test"

t.requires "sim"

local function start(n)
  local c = t.cluster { n = n }
  c:program("work", {})
  c:program("undo", { run_ms = 150 })
  c:start()
  c:wait_leader()
  return c
end

t.it("after a crash, an enclosing lease is not released before the cleanup has finished", function()
  local c <close> = start(3)
  local holder = c:leader().id % 3 + 1
  t.ok(c:node(holder):eval [[
    return mk.task.spawn(mk.lock.with, "outer", function()
      mk.lock.with("inner", function()
        mk.exec.defer { "undo" }
        mk.exec.run { "work" }
      end)
    end) and true
  ]])
  c:run_until(function()
    return c:programs("work")[1]
  end, 1000)
  c:crash(holder)
  t.ok(c:leader():eval "mk.lock.acquire('outer', { timeout_ms = 1000 }) ~= nil")
  t.ok(c:programs("undo")[1].ended_ms, "the cleanup has finished")
end)

t.it("losing a lock while a cleanup command is being registered is not an error", function()
  local c <close> = start(3)
  local node = c:node(c:leader().id % 3 + 1)
  c:inject { fault = "partition", call = "create", subject = "^lock/inner/", for_ms = 10000 }
  t.ok(node:eval [[
    return mk.task.spawn(function()
      result = select(2, mk.lock.with("outer", { ttl_ms = 4000 }, function()
        mk.lock.with("inner", function() mk.exec.defer { "undo" } end)
      end))
    end) and true
  ]])
  c:run_for(5000)
  t.eq(node:eval "result.code", "fenced")
  t.eq(c:events { name = "error" }, {})
end, { seeds = 3 })

t.it("a singleton is reported as missing only 3 s after its last holder was seen", function()
  local c <close> = start(1)
  local node = c:node(1)
  t.ok(node:eval "one = mk.singleton('a', function() end) return true")
  c:run_for(5000)
  node:eval "one:resign(5000)"
  c:run_for(2000)
  t.eq(node:status().problems, {})
  c:run_for(2000)
  t.match(node:status().problems[1].cause, "singleton a is not running on any node")
  c:run_for(2000)
  t.eq(node:status().problems, {})
end)

t.describe("the supervisor of a cleanup command", function()
  -- Returns the module, a lease, and a fake core whose supervisors exit when they receive a signal
  -- or when the test sends a status to core.exits.
  local function new_lease()
    local core =
      fakes.extend("moonkeeper.core", { calls = {}, exits = mk.task.channel(9), count = 0 })
    function core.process_start()
      if core.start_error then
        return nil, core.start_error
      end
      core.count = core.count + 1
      table.insert(core.calls, "start " .. core.count)
      return core.count
    end
    function core.process_signal(handle)
      table.insert(core.calls, "signal " .. handle)
      if handle ~= core.unresponsive then
        core.exits:send(0)
      end
    end
    function core.process_release(handle)
      table.insert(core.calls, "release " .. handle)
    end
    function core.process_read() end
    function core.record_cleanup_failure(description, cause)
      core.problem = description .. ": " .. cause
    end
    function core.forget_cleanup_failure(description)
      core.forgotten = description
    end
    function core.process_wait()
      return core.exits:recv()
    end
    local lease = {
      ttl_ms = 10000,
      cleanup_ms = 0,
      cleanups = {},
      proof = {},
      has_cleanup_proof = true,
      released = mk.task.event(),
      renew_soon = function() end,
    }
    for _, method in ipairs { "renew", "scopes", "update_deadlines", "finish", "cancel_work" } do
      lease[method] = function()
        return true
      end
    end
    function lease.expiry_ms()
      return 10000
    end
    function lease.cleanup_deadline_ms()
      return 9800
    end
    return fakes.require("moonkeeper.api.lease.cleanup", { ["moonkeeper.core"] = core }),
      lease,
      core
  end

  local function register(cleanup, lease)
    cleanup.register(lease, { argv = { "undo" }, timeout_ms = 200 }, 1)
  end

  t.it(
    "is replaced before it is released, and its replacement runs a command that is already due",
    function()
      local cleanup, lease, core = new_lease()
      register(cleanup, lease)
      core.unresponsive = 1
      mk.timer.after(10, function()
        core.exits:send(-9)
      end)
      t.eq(mk.task.with_timeout(1000, cleanup.run_all, lease), true)
      t.eq(core.calls, { "start 1", "signal 1", "start 2", "signal 2", "release 1" })
    end
  )

  t.it("is reported if it is killed and cannot be replaced", function()
    local cleanup, lease, core = new_lease()
    register(cleanup, lease)
    core.start_error = "no memory"
    core.exits:send(-9)
    mk.task.sleep(10)
    t.eq({ core.calls, core.problem }, { { "start 1" }, "undo: its supervisor was killed" })
    t.eq(cleanup.run_all(lease), false)
    t.eq(core.forgotten, nil)
    cleanup.clear_problems(lease)
    t.eq(core.forgotten, "undo")
  end)

  t.it("does not delay the release of the lease if it could not be started", function()
    local cleanup, lease, core = new_lease()
    core.start_error = "no memory"
    t.eq({ pcall(register, cleanup, lease) }, { false, "no memory" })
    t.eq(mk.task.with_timeout(1000, cleanup.run_all, lease), true)
  end)

  t.it("is not started after the lease was lost", function()
    local cleanup, lease, core = new_lease()
    function lease.renew()
      return false
    end
    t.eq({ select(2, pcall(register, cleanup, lease)).code, core.calls }, { "fenced", {} })
  end)
end)

observe(
  "tests/scenarios/scripts/singleton_states.lua",
  "a singleton reports each change of its state",
  [=[
> function state(seconds) wait(seconds) fields(c:node(1):status().apps[1].singletons[1], "state holder") end
> start {} state(2.3)
{holder=n1 state=running}
info: singleton health changed {healthy=true singleton=a}
info: singleton acquired {singleton=a}
history: singleton_acquired info n1 acquired the singleton a
> set("check", "too slow") state(2.5)
{state=unhealthy}
warn: singleton health changed {healthy=false reason=too slow singleton=a}
info: singleton released {reason=too slow singleton=a}
history: singleton_released info n1 released the singleton a: too slow
> set("check", "raise") state(6)
{state=unhealthy}
problem app/singleton/a error: app "app": singleton a is not running on any node; on this node, the health
    check raised an error: check failed (at tests/scenarios/scripts/singleton_states.lua:12). Make sure that
    the cluster has a quorum and that one node passes the health check
problem app/singleton_health/a warning: app "app": this node cannot hold singleton a: the health check raised
    an error: check failed (at tests/scenarios/scripts/singleton_states.lua:12). Repair the host, or exclude
    it with `nodes`
> c:allow_errors "work failed" set("work", "fail") delete "check" state(3.2)
{holder=n1 state=running}
info: singleton health changed {healthy=true singleton=a}
info: singleton acquired {singleton=a}
error: script error {err=work failed (at tests/scenarios/scripts/singleton_states.lua:7) where=singleton a}
error: singleton failed {err=work failed retry_in_ms=1000 singleton=a}
info: singleton acquired {singleton=a}
history: singleton_acquired info n1 acquired the singleton a
history: singleton_released error n1 released the singleton a: work failed (at
    tests/scenarios/scripts/singleton_states.lua:7)
history: singleton_acquired info n1 acquired the singleton a
problem app warning: app "app": singleton a: work failed (at tests/scenarios/scripts/singleton_states.lua:7)
    (total errors: 1). Run moonkeeper apps logs to see the traceback. This warning ends two minutes after the
    last error
problem app/singleton_error/a warning: app "app": singleton a has failed on this node: work failed (at
    tests/scenarios/scripts/singleton_states.lua:7). See moonkeeper apps logs, repair the host, and then run
    moonkeeper singletons reset a
problem app/singleton/a is gone
problem app/singleton_health/a is gone
> state(3.8)
{state=backoff}
error: script error {err=work failed (at tests/scenarios/scripts/singleton_states.lua:7) where=singleton a}
error: singleton failed {err=work failed retry_in_ms=2000 singleton=a}
info: singleton acquired {singleton=a}
error: script error {err=work failed (at tests/scenarios/scripts/singleton_states.lua:7) where=singleton a}
error: singleton failed {err=work failed retry_in_ms=4000 singleton=a}
history: singleton_released error n1 released the singleton a: work failed (at
    tests/scenarios/scripts/singleton_states.lua:7)
history: singleton_acquired info n1 acquired the singleton a
history: singleton_released error n1 released the singleton a: work failed (at
    tests/scenarios/scripts/singleton_states.lua:7)
problem app warning: app "app": singleton a: work failed (at tests/scenarios/scripts/singleton_states.lua:7)
    (total errors: 3). Run moonkeeper apps logs to see the traceback. This warning ends two minutes after the
    last error
problem app/singleton/a error: app "app": singleton a is not working on any node; it has failed on n1: work
    failed (at tests/scenarios/scripts/singleton_states.lua:7). Repair one of its hosts; it is retried
    automatically. See moonkeeper events for all attempts, and moonkeeper apps logs for their output
> set("work", "resign") state(4)
{holder=n1 state=running}
info: singleton acquired {singleton=a}
info: singleton released {reason=the holder resigned singleton=a}
history: singleton_acquired info n1 acquired the singleton a
history: singleton_released info n1 released the singleton a: the holder resigned
problem app/singleton/a error: app "app": singleton a has been started again, but has yet to stay up; it has
    failed on n1: work failed (at tests/scenarios/scripts/singleton_states.lua:7). Repair one of its hosts; it
    is retried automatically. See moonkeeper events for all attempts, and moonkeeper apps logs for their
    output
> delete "work" state(3)
{holder=n1 state=running}
info: singleton acquired {singleton=a}
history: singleton_acquired info n1 acquired the singleton a
> delete "lock/singleton/a/holder" state(1)
{holder=n1 state=running}
info: singleton released {reason=the singleton a was lost singleton=a}
info: singleton acquired {singleton=a}
history: singleton_released info n1 lost the singleton a
history: singleton_acquired info n1 acquired the singleton a
]=]
)

t.it("a main chunk can register a cleanup command during a reload", function()
  local function options(source)
    return {
      scripts = { "tests/scenarios/scripts/configured_source.lua" },
      config = { source = source },
    }
  end
  local c <close> = start(1)
  t.ok(c:reload(1, options ""))
  local reply =
    t.ok(c:reload(1, options "mk.lock.with('a', function() mk.exec.defer { 'undo' } end)"))
  t.eq({ reply[1].outcome, #c:programs "undo" }, { "reloaded", 1 })
end)
