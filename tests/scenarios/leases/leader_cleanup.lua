-- Cleanup commands (mk.exec.defer) and deferred functions of leader-only work.
local t = require "moonkeeper.test"
local apps = require "lib.apps"
local core = require "moonkeeper.core"
local mk = require "moonkeeper"

t.requires "sim"

local SCRIPT, DEFERRER =
  "tests/scenarios/scripts/promoter.lua", "tests/scenarios/scripts/deferrer.lua"
-- Both exceed the grace period and a transfer's timeout.
local UNDO_MS, DEFAULT_TIMEOUT_MS = 8000, 10000

local function wait_run(c, name, nth)
  return c:run_until(function()
    return c:programs(name)[nth]
  end, 40000, ("run %d of %s"):format(nth, name))
end

local function wait_end(c, name, nth)
  c:run_until(function()
    return (c:programs(name)[nth] or {}).ended_ms
  end, 40000, "the end of " .. name)
  return c:programs(name)[nth]
end

-- Returns the cluster and the ID of the node that runs the work.
local function start(app, n, programs, config)
  local c = app.start({ n = n }, config or {}, function(c)
    c:program("work", { stop_ms = 200 })
    c:program("undo", { run_ms = UNDO_MS })
    for name, behavior in pairs(programs or {}) do
      c:program(name, behavior)
    end
  end)
  return c, wait_run(c, "work", 1).node
end

-- Checks that the command ran once on the work's host, after the work. Returns its run.
local function check_cleanup(c)
  local undo, work = wait_end(c, "undo", 1), c:programs "work"[1]
  t.eq(
    { undo.node, undo.code, undo.env.MOONKEEPER_FENCE },
    { work.node, 0, work.env.MOONKEEPER_FENCE }
  )
  t.ge(undo.started_ms, work.ended_ms, "the start of the cleanup")
  return undo
end

local function check_next_run_follows(c)
  local undo = check_cleanup(c)
  local delay_ms = wait_run(c, "work", 2).started_ms - undo.ended_ms
  t.ok(
    delay_ms >= 0 and delay_ms < 500,
    ("the next run started %s ms after the cleanup"):format(delay_ms)
  )
end

local function find_problem(c, id, code)
  for _, problem in ipairs(c:node(id):status().problems) do
    if problem.code == code then
      return problem
    end
  end
end

local function wait_problem(c, id, code)
  return c:run_until(function()
    c:run_for(200)
    return find_problem(c, id, code)
  end, 30000, code)
end

local function clear_failures(c)
  return t.ok(core.request("node_call", c.number, 1, "cleanups_clear", mk.array { "n1" }))
end

-- Restarts node 1 with a command that succeeds. Returns its cleanup_failed problem, if any.
local function find_failure_after_crash(c, how)
  c:program("undo", { run_ms = 10 })
  c:crash(1, how)
  c:restart(1)
  c:run_for(5000)
  return find_problem(c, 1, "cleanup_failed")
end

t.describe("a cleanup command", function()
  apps.it("runs when the work returns", SCRIPT, function(app)
    local c <close> = start(app, 1, { work = { run_ms = 100 } }, { sleep_ms = 3000 })
    t.ge(check_cleanup(c).started_ms, c:programs "work"[1].ended_ms + 3000)
    c:run_for(1000)
    t.eq({ #c:programs "work", #c:programs "undo" }, { 1, 1 })
  end)

  apps.it("precedes the retry after an error", SCRIPT, function(app)
    local c <close> = start(app, 1, { work = { run_ms = 3000, code = 1 } })
    c:allow_errors "the work has failed"
    check_next_run_follows(c)
  end)

  apps.it("precedes the next version, even if that renames the work", SCRIPT, function(app)
    local c <close> = start(app, 1)
    app.update(c, { name = "renamed" })
    check_next_run_follows(c)
  end)

  for _, auto_restart in ipairs { true, false } do
    local killed = auto_restart and "node" or "guardian"
    apps.it(
      ("precedes the next node process if the %s is killed"):format(killed),
      SCRIPT,
      function(app)
        local c <close> = start(app, 1)
        c:crash(1, { auto_restart = auto_restart })
        if not auto_restart then
          c:start(1)
        end
        check_next_run_follows(c)
      end
    )
  end

  apps.it("precedes a transfer", SCRIPT, function(app)
    local c <close> = start(app, 3)
    t.ok(c:transfer())
    t.eq(c:programs "undo"[1].code, 0, "the cleanup has ended before the transfer")
    check_next_run_follows(c)
  end)

  apps.it("precedes the transfer of a shutdown", SCRIPT, function(app)
    local c <close>, id = start(app, 3)
    c:stop(id)
    check_next_run_follows(c)
  end)

  apps.it("precedes the exit of the only node", SCRIPT, function(app)
    local c <close> = start(app, 1)
    c:stop(1)
    t.eq(c:programs "undo"[1].code, 0)
  end)

  for fault, limit_ms in pairs { crash = 100, isolate = 2500, pause = 2500 } do
    apps.it(
      ("precedes the next leader's work after c:%s [slow]"):format(fault),
      SCRIPT,
      function(app)
        local c <close>, id = start(app, 3)
        c:run_for(3000)
        t.eq(c:programs "undo", {})
        local failed_ms = c:now_ms()
        c[fault](c, id)
        t.lt(check_cleanup(c).started_ms - failed_ms, limit_ms)
        if fault == "crash" then -- The guardian reports the end of the command.
          return check_next_run_follows(c)
        end
        local started_ms = wait_run(c, "work", 2).started_ms
        t.ge(started_ms, check_cleanup(c).ended_ms)
        t.lt(started_ms - failed_ms, 16000)
      end
    )
  end

  apps.it("precedes the next leadership of the same node", SCRIPT, function(app)
    local c <close>, id = start(app, 3)
    c:isolate(id)
    c:wait_leader(5000, { among = { id % 3 + 1, (id + 1) % 3 + 1 } })
    c:heal()
    c:run_for(500)
    t.ok(c:transfer(id))
    t.lt(c:now_ms(), check_cleanup(c).ended_ms)
    check_next_run_follows(c)
  end)
end)

local deployed = apps.deployed(SCRIPT)

t.describe("several cleanup commands [slow]", function()
  for _, fault in ipairs { "stop", "crash" } do
    t.it("run in reverse order, and each is retried, after c:" .. fault, function()
      local attempts = 0
      local c <close> = start(deployed, 1, {
        outer = function()
          attempts = attempts + 1
          return { code = attempts < 3 and 1 or 0 }
        end,
      }, { cleanups = { "outer", "undo" }, timeouts = { outer = 1000 } })
      c[fault](c, 1)
      t.eq(wait_end(c, "outer", 3).code, 0)
      t.ge(c:programs "outer"[1].started_ms, check_cleanup(c).ended_ms)
    end)
  end
end)

t.describe("a cleanup command that does not succeed [slow]", function()
  for cause, undo in pairs { ["exit status 3"] = { run_ms = 10, code = 3 }, ["timed out"] = {} } do
    t.it("is reported and lets the transfer proceed: " .. cause, function()
      local c <close>, id = start(deployed, 3, { undo = undo })
      local began_ms = c:now_ms()
      t.ok(c:transfer())
      t.lt(wait_run(c, "work", 2).started_ms - began_ms, DEFAULT_TIMEOUT_MS + 500)
      t.match(wait_problem(c, id, "cleanup_failed").cause, "`undo` failed: " .. cause)
    end)
  end

  apps.it("is still reported under the next version", SCRIPT, function(app)
    local c <close> = start(app, 1, { undo = {} })
    app.update(c, { cleanups = {} })
    t.match(wait_problem(c, 1, "cleanup_failed").cause, "`undo` failed: timed out")
    wait_run(c, "work", 2)
    t.eq(clear_failures(c), 1)
    t.eq(find_problem(c, 1, "cleanup_failed"), nil)
  end)

  t.it("is reported by later node processes until it is cleared", function()
    local c <close> = start(deployed, 1, { undo = {} })
    c:crash(1, { auto_restart = true })
    wait_run(c, "work", 2)
    t.match(wait_problem(c, 1, "cleanup_failed").cause, "`undo` failed or was interrupted")
    c:run_for(11 * 60000)
    t.match(find_problem(c, 1, "cleanup_failed").remedy, "moonkeeper cleanups clear n1$")
    t.ok(find_failure_after_crash(c))
    t.eq({ clear_failures(c), clear_failures(c) }, { 1, 0 })
    t.eq(find_failure_after_crash(c), nil)
  end, { timeout_ms = 20 * 60000 })

  t.it("is reported by a restarted node that no longer runs the work", function()
    local c <close>, id = start(deployed, 3, { undo = { run_ms = UNDO_MS, code = 3 } })
    c:crash(id, { auto_restart = true })
    t.ne(wait_run(c, "work", 2).node, id)
    t.match(wait_problem(c, id, "cleanup_failed").cause, "`undo` failed")
  end)

  t.it("is reported after a graceful restart, but not after a reboot", function()
    local c <close> = start(deployed, 1, { undo = { run_ms = 10, code = 3 } })
    c:stop(1)
    c:restart(1)
    wait_problem(c, 1, "cleanup_failed")
    t.eq(find_failure_after_crash(c, { host = true }), nil)
  end)

  t.it("makes a restarted node give up the leadership", function()
    local c <close>, id = start(deployed, 3, nil, { timeouts = { undo = 600000 } })
    c:program("undo", { node = id })
    c:allow_errors "a cleanup command of an earlier run has not finished"
    c:crash(id, { auto_restart = true })
    c:run_for(2000)
    t.ok(c:transfer(id))
    t.match(wait_problem(c, id, "script_error").cause, "earlier run has not finished")
    c:run_for(15000)
    t.ne(c:wait_leader().id, id)
    t.eq(#c:programs "work", 1)
  end, { timeout_ms = 120000 })
end)

t.it(
  "a cleanup command delays the next work, but not an unhealthy leader's transfer [slow]",
  function()
    local c <close>, id = start(deployed, 3)
    t.ok(c:node(id):eval 'return require("moonkeeper.core").request("transfer", nil, nil, true)')
    t.lt(c:now_ms(), check_cleanup(c).ended_ms)
    check_next_run_follows(c)
  end
)

t.it("the default time limit of a cleanup command grows with the lease [slow]", function()
  local c <close> = t.cluster { n = 1 }
  c:program("undo", {})
  c:start()
  for ttl_ms, timeout_ms in pairs { [1000] = 200, [10000] = 1795, [100000] = DEFAULT_TIMEOUT_MS } do
    local count = #c:programs "undo"
    c:wait_leader():eval(
      [[local ttl_ms = ...
      mk.task.spawn(function() mk.lease.grant(ttl_ms):run(mk.exec.defer, { "undo" }) end)
      return true]],
      ttl_ms
    )
    local run = wait_end(c, "undo", count + 1)
    t.eq((run.ended_ms - run.started_ms + 0.5) // 1, timeout_ms)
    c:run_for(ttl_ms)
  end
end, { timeout_ms = 200000 })

t.describe("a deferred function", function()
  local faults = {
    ["a partition"] = function(c, id)
      c:isolate(id)
    end,
    ["the end of the grace period"] = function(c)
      c:allow_errors "killed"
      t.ok(c:transfer())
    end,
    ["a pause"] = function(c, id)
      c:pause(id)
      c:run_for(3000)
      c:resume(id)
    end,
  }
  for name, inject in pairs(faults) do
    apps.it("is named in the status after " .. name, DEFERRER, function(app)
      local c <close>, id = start(app, 3)
      inject(c, id)
      t.match(wait_problem(c, id, "cleanup_interrupted").cause, "deferrer.lua:5 .* mk.exec.defer")
    end)
  end

  t.it("is not reported if it finishes", function()
    local c <close>, id = start(apps.deployed(DEFERRER), 3, { undo = { run_ms = 100 } })
    t.ok(c:transfer())
    c:run_for(2000)
    t.eq({ c:programs "undo"[1].code, c:node(id):status().problems }, { 0, {} })
  end)

  t.it("of a lock holder is reported until it is cleared [slow]", function()
    local c <close> = t.cluster { n = 1 }
    c:start()
    c:wait_leader():eval [[mk.task.spawn(function()
      mk.lease.grant(2000, { grace_ms = 100 }):run(function()
        mk.task.defer(function() mk.task.sleep(math.huge) end)
        mk.task.sleep(math.huge)
      end)
    end) return true]]
    c:run_for(500)
    c:pause(1)
    c:run_for(3000)
    c:resume(1)
    wait_problem(c, 1, "cleanup_interrupted")
    c:run_for(11 * 60000)
    t.ok(find_problem(c, 1, "cleanup_interrupted"))
    t.eq(clear_failures(c), 1)
    t.eq(find_problem(c, 1, "cleanup_interrupted"), nil)
  end, { timeout_ms = 700000 })
end)
