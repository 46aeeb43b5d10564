-- A planned stop honors a grace period that is longer than every other time limit. A failure does
-- not.
local singleton = require "lib.singleton"
local t = require "moonkeeper.test"

t.requires "sim"

local SCRIPT = "tests/scenarios/scripts/slow_to_stop.lua"
-- The longest other limit is 60 s, for a change of the configuration.
local GRACE_MS, STOP_MS = 600000, 70000
local OPTIONS = { timeout_ms = 200000 }

local function config(kind, grace_ms)
  return { jobs = { { name = kind, grace_ms = grace_ms or GRACE_MS } } }
end

-- Returns the cluster and the node that runs the work.
local function start(kind, stop_ms)
  local c = t.cluster { scripts = { SCRIPT }, config = config(kind) }
  c:program("work", { stop_ms = stop_ms or STOP_MS })
  c:program("undo", { run_ms = 10 })
  c:start()
  local run = singleton.wait_for(c, "work")
  c:run_for(100)
  return c, run.node
end

local function wait_exit(c, timeout_ms)
  return c:run_until(function()
    local run = c:programs("work")[1]
    return run.ended_ms and run
  end, timeout_ms, "the exit of the first run")
end

local stops = {
  transfer = function(c)
    t.ok(c:transfer())
  end,
  ["forwarded transfer"] = function(c, node)
    t.ok(c:node(node % 3 + 1):eval [[
      return mk.task.spawn(function()
        assert(mk.raft.barrier()) -- This node may not know the leader yet.
        assert(mk.raft.transfer_leadership())
      end) and true
    ]])
  end,
  shutdown = function(c, node)
    c:stop(node)
  end,
  reload = function(c, node)
    t.eq(t.ok(c:reload(node, { force = true }))[1].outcome, "reloaded")
  end,
  reconfiguration = function(c, node, kind)
    local apps = t.ok(c:reload(node, { scripts = { SCRIPT }, config = config(kind, GRACE_MS + 1) }))
    t.eq(apps[1].outcome, "reconfigured")
  end,
}

for _, case in ipairs {
  { "leader", "transfer" },
  { "leader", "forwarded transfer" },
  { "leader", "shutdown" },
  { "leader", "reload" },
  { "singleton", "shutdown" },
  { "singleton", "reload" },
  { "singleton", "reconfiguration" },
  { "lease", "reload" },
} do
  local kind, stop = case[1], case[2]
  t.it(("a %s waits for work under a %s [slow]"):format(stop, kind), function()
    local c <close>, node = start(kind)
    stops[stop](c, node, kind)
    t.eq(wait_exit(c, STOP_MS + 1000).code, 0)
    c:run_until(function()
      return c:programs("work")[2]
    end, 2000, "the next run")
    c:check_no_overlap { program = "work" }
  end, OPTIONS)
end

t.it("a shutdown waits for the explicit time limit of a hook, but not for the default", function()
  for options, is_finished in pairs { ["{ timeout_ms = 30000 }"] = true, ["{}"] = false } do
    local c <close> = t.cluster { n = 1 }
    c:program("finish", { run_ms = 20000 })
    c:start()
    t.ok(
      c:wait_leader():eval(
        ("mk.on('shutdown', function() mk.exec.run { 'finish' } end, %s) return true"):format(
          options
        )
      )
    )
    c:stop(1)
    c:run_for(21000)
    t.eq(c:programs("finish")[1].code == 0, is_finished)
  end
end, OPTIONS)

t.it("a node that is elected during a long shutdown passes the leadership on [slow]", function()
  local c <close>, node = start "singleton"
  c:stop(node, { wait = false })
  c:run_for(1000)
  t.ok(c:transfer(node))
  c:run_for(6000)
  t.ne(c:leader().id, node)
end)

t.it(
  "a failed renewal ends a planned stop in time for the cleanup and the next holder [slow]",
  function()
    local c <close>, node = start "singleton"
    c:stop(node, { wait = false })
    c:run_for(15000)
    c:isolate(node)
    t.eq(wait_exit(c, 19000).signal, "KILL")
    local next_run = singleton.wait_for(c, "work", node)
    t.le(c:programs("undo")[1].ended_ms, next_run.started_ms)
  end
)

t.describe("a singleton that was released without a quorum", function()
  local function stop_others(c, node)
    c:stop(node % 3 + 1)
    c:stop((node + 1) % 3 + 1)
  end

  -- Starts the stopped nodes and returns the time until the work runs again.
  local function measure_restart(c)
    local started_ms = c:now_ms()
    c:start()
    local run = c:run_until(function()
      return c:programs("work")[2]
    end, 60000, "the next run")
    c:check_no_overlap { program = "work" }
    return run.started_ms - started_ms
  end

  for _, delay_ms in ipairs { 0, 20000 } do
    t.it(
      ("is free after the restart of a node that shuts down %d ms later [slow]"):format(delay_ms),
      function()
        local c <close>, node = start("singleton", 100)
        stop_others(c, node)
        c:run_for(delay_ms)
        c:stop(node)
        c:run_for(10000) -- The exit proof is no longer sent.
        t.lt(measure_restart(c), 4000)
      end,
      OPTIONS
    )
  end

  t.it("is free when the quorum returns [slow]", function()
    local c <close>, node = start("singleton", 100)
    stop_others(c, node)
    c:run_for(30000)
    t.lt(measure_restart(c), 4000)
  end, OPTIONS)

  t.it("is a warning while its lease can be neither revoked nor saved [slow]", function()
    local c <close>, node = start("singleton", 100)
    local function is_reported_after(ms)
      c:run_for(ms)
      for _, problem in ipairs(c:node(node):status().problems) do
        if problem.subject == "revocations" then
          return true
        end
      end
      return false
    end
    c:disk(node, "full", { of = "scripts" })
    stop_others(c, node)
    t.eq(is_reported_after(30000), true)
    c:start()
    t.eq(is_reported_after(10000), false)
  end, OPTIONS)

  t.it("must expire if its cleanup has failed [slow]", function()
    local c <close>, node = start("singleton", 100)
    c:program("undo", { run_ms = 10, code = 1 })
    stop_others(c, node)
    c:stop(node)
    c:run_for(10000)
    t.gt(measure_restart(c), 7000)
  end, OPTIONS)
end)

t.it("a long grace period does not make work sensitive to a short outage", function()
  local c <close>, node = start("singleton", 100)
  c:isolate(node)
  c:run_for(2000)
  c:heal()
  c:run_for(5000)
  t.eq(c:programs("work")[1].ended_ms, nil)
end)

t.it("expiry_grace_ms lets work with a long grace period survive a longer outage", function()
  local c <close> = t.cluster {
    scripts = { "tests/scenarios/scripts/configured_source.lua" },
    config = {
      source = ([[
      local mk = require "moonkeeper"
      mk.singleton("s", function() mk.exec.spawn { "work" } end,
        { ttl_ms = 10000, grace_ms = %d, expiry_grace_ms = 500 })
    ]]):format(GRACE_MS),
    },
  }
  c:program("work", { stop_ms = 100 })
  c:start()
  local run = singleton.wait_for(c, "work")
  t.ok(c:transfer(run.node % 3 + 1))
  c:isolate(run.node)
  c:run_for(6000)
  t.eq(c:programs("work")[1].ended_ms, nil)
  t.eq(wait_exit(c, 2200).code, 0)
end)

for _, is_stopping in ipairs { false, true } do
  t.it(
    "a full disk cuts the grace period short" .. (is_stopping and " during a shutdown" or ""),
    function()
      local c <close>, node = start "leader"
      if is_stopping then
        c:stop(node, { wait = false })
      end
      c:disk(node, "full")
      while not c:node(node):status().disk.full do
        c:propose("kv", "set", { key = "a", value = ("x"):rep(400000) }, { timeout_ms = 100 })
      end
      t.eq(wait_exit(c, 10000).signal, "KILL")
      singleton.wait_for(c, "work", node)
    end
  )
end

t.it("a rejected hook does not extend a shutdown", function()
  local c <close> = t.cluster { n = 1 }
  c:allow_errors "shutdown"
  c:start()
  c:wait_leader()
  t.eq(
    c:node(1):eval [[
    mk.on("shutdown", function() mk.task.sleep(5e4) end)
    return (pcall(mk.on, "shutdown", print, { timeout_ms = 6e4, on_gap = 1 }))
  ]],
    false
  )
  local start_ms = c:now_ms()
  c:stop(1)
  t.lt(c:now_ms() - start_ms, 20000)
end)

t.it("two nodes in a long shutdown do not pass the leadership between them [slow]", function()
  local c <close> = t.cluster { n = 5 }
  c:start()
  c:wait_leader()
  t.ok(c:transfer(1))
  for near = 1, 2 do
    for far = 3, 5 do
      c:delay(near, far, 30)
    end
    c:node(near)
      :eval "mk.on('shutdown', function() mk.task.sleep(5e4) end, { timeout_ms = 6e4 }) and true"
    -- Under load, the two nodes are always each other's most up-to-date voter.
    c:node(near):eval "mk.timer.every(10, function() mk.task.spawn(mk.kv.set, 'a', 1) end) and true"
  end
  c:run_for(300)
  for near = 2, 1, -1 do
    c:stop(near, { wait = false })
  end
  c:run_for(12000)
  t.gt(c:wait_leader().id, 2)
end)

t.it("a shutdown stops other work gracefully even if the transfer fails [slow]", function()
  local c <close>, node = start("singleton", 20000)
  t.ok(c:transfer(node))
  c:drop(nil, nil, 1, { type = "timeout_now" })
  c:stop(node)
  t.eq(wait_exit(c, 30000).code, 0)
end)

t.it("a transfer to a node that is down does not stop any work [slow]", function()
  local c <close>, node = start "leader"
  c:crash(node % 3 + 1)
  c:run_for(500)
  t.err("rejected", c:transfer(node % 3 + 1))
  c:run_for(STOP_MS + 1000)
  t.eq(c:programs("work")[1].ended_ms, nil)
end, OPTIONS)

t.it("a transfer to a node with an additional local app honors the grace period [slow]", function()
  local c <close>, node = start("leader", 4000)
  t.ok(c:reload(node % 3 + 1, {
    scripts = {
      { script = SCRIPT, config = config "leader" },
      { script = "tests/scenarios/scripts/configured_source.lua", config = { source = "" } },
    },
  }))
  t.eq(wait_exit(c, 100000).code, 0) -- The healthy work keeps the leadership for a minute.
end, OPTIONS)
