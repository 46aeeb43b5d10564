-- The bundled worker script in an operator's hands: orders, placement, deployments and maintenance.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"
local singleton = require "lib.singleton"

t.requires "sim" -- for c:program()

local LONG = { timeout_ms = 200000 }

-- Returns the settings of a worker that runs the program with the same name.
local function worker(name, settings)
  settings = settings or {}
  settings.name, settings.argv = name, settings.argv or { name }
  return settings
end

local function start(workers, programs)
  local c = t.cluster(workers and { scripts = { "bundled:worker" }, config = { workers = workers } } or {})
  for name, behavior in pairs(programs) do c:program(name, behavior) end
  c:start()
  c:wait_leader()
  return c
end

local function record(c, name)
  return t.ok(c:query("kv", "get", { key = "worker/workers/" .. name })).value
end

-- Returns the version of the order.
local function order(c, name, state)
  local value = { state = state, action = "gave an order", user = "ann" }
  return t.ok(c:propose("kv", "set", { key = "mk.control/worker/worker/" .. name, value = value })).version
end

local function wait_order(c, name, version)
  c:run_until(function() return record(c, name).order == version end, 5000, "the order is carried out")
end

local function roster(c, node) return t.ok(c:node(node):status()).apps[1].workers.list end

local function problems(c, node)
  local causes = {}
  for i, problem in ipairs(t.ok(c:node(node):status()).problems) do causes[i] = problem.cause end
  return table.concat(causes, "\n")
end

local function deploy(c, workers, trial_ms)
  return c:deploy("worker", "bundled:worker", { config = { workers = workers }, trial_ms = trial_ms or 2000 })
end

t.it("a local worker whose command differs between nodes finds the last working node", function()
  local c <close> = start(nil, {
    a = function(node) return node.id == 3 and { run_ms = math.huge } or { code = 1 } end })
  t.ok(c:transfer(1))
  for id = 1, 3 do
    local workers = { worker("a", { argv = { "a", "--id=" .. id } }) }
    t.ok(c:reload(id, { scripts = { "bundled:worker" }, config = { workers = workers } }))
  end
  c:run_for(50000)
  t.eq(table.remove(c:programs "a").node, 3)
end)

for _, sticky in ipairs { false, true } do
  t.describe(sticky and "a sticky worker" or "a worker on the leader", function()
    t.it("stays stopped through a failover, without a problem, until it is started", function()
      local c <close> = start({ worker("a", { sticky = sticky }) }, { a = { stop_ms = 500 } })
      local node = singleton.wait_for(c, "a").node
      c:run_for(100)
      wait_order(c, "a", order(c, "a", "stopped"))
      t.eq({ c:programs("a")[1].code, record(c, "a").state }, { 0, "stopped" })
      c:crash(node)
      c:restart(node)
      c:run_for(7000)
      t.eq({ #c:programs "a", problems(c, node) }, { 1, "" })
      order(c, "a", nil)
      singleton.wait_for(c, "a")
    end)

    t.it("restarts once for each order, on the same node", function()
      local workers = { worker("a", { sticky = sticky }), worker "b" }
      local c <close> = start(workers, { a = { stop_ms = 500 }, b = {} })
      local node = singleton.wait_for(c, "a").node
      c:run_for(100)
      wait_order(c, "a", order(c, "a", nil))
      c:run_for(2000)
      local runs = c:check_no_overlap { program = "a" }
      t.eq({ #runs, runs[1].code, runs[2].node, #c:programs "b" }, { 2, 0, node, 1 })
    end)

    t.it("that keeps failing restarts no other work, and reaches its maximum backoff", function()
      local failing = worker("a",
        { sticky = sticky, restart_ms = 10, restart_max_ms = 3000, give_up_after = 2 })
      local c <close> = start({ failing, worker "b" }, { a = { run_ms = 1, code = 1 }, b = {} })
      c:run_for(20000)
      local runs = c:programs "a"
      t.ge(runs[#runs].started_ms - runs[#runs - 1].started_ms, 3000)
      t.eq({ #c:programs "b", #c:events { name = "leader_ready" } }, { 1, 1 })
    end)

    t.it("is not blamed for a shutdown that it could not record", function()
      local workers = { worker("a", { sticky = sticky, give_up_after = 1 }) }
      local c <close> = start(workers, { a = { stop_ms = 100 } })
      local node = singleton.wait_for(c, "a").node
      c:run_for(100)
      c:stop(node % 3 + 1)
      c:stop((node + 1) % 3 + 1)
      local stopped_ms = c:now_ms()
      c:stop(node)
      t.lt(c:now_ms() - stopped_ms, 4000, "the shutdown does not wait for the lease to end")
      c:start()
      c:run_until(function() return c:programs("a")[2] end, 4000, "the next run")
      t.eq({ record(c, "a").losses, record(c, "a").failures }, { 0, 1 })
    end)

    t.it("is listed and delays a drain while it is stopping, even if it was removed", function()
      local c <close> = start(nil, { a = { stop_ms = 20000 }, b = {} })
      local other = worker("b", { sticky = true })
      t.ok(deploy(c, { worker("a", { sticky = sticky, stop_ms = 600000 }), other }, 0))
      local run = singleton.wait_for(c, "a")
      local reloads = mk.task.spawn(deploy, c, { other }, 0)
      c:run_until(function()
        c:run_for(250)
        run = c:programs("a")[#c:programs "a"]
        return roster(c, run.node)[1].is_stopping
      end, 5000, "the stop")
      t.eq(roster(c, run.node)[1],
        { name = "a", pid = run.pid, token = record(c, "a").token, is_stopping = true })
      t.match(select(2, c:drain(run.node, 1000)).message, "worker a is stopping")
      t.ok(reloads:join())
      t.eq(c:programs("a")[1].code, 0)
      c:run_for(500)
      t.eq(roster(c, run.node)[1].name, "b")
    end, LONG)

    t.it("fails a trial if it cannot start or keeps exiting, but not if it exits once", function()
      local c <close> = start(nil, { a = {}, exits = { run_ms = 10, code = 3 } })
      local function deploy_command(program, restart_ms)
        return deploy(c, { worker("a", { sticky = sticky, argv = { program }, restart_ms = restart_ms }) })
      end
      t.eq(deploy_command "a", 1)
      t.match(select(2, deploy_command("typo", 60000)).message, "worker a: not_found: cannot run typo")
      t.match(select(2, deploy_command "exits").message, "worker a: exited with code 3")
      singleton.wait_for(c, "a")
      c:program("once", function() return { run_ms = #c:programs "once" > 1 and math.huge or 0 } end)
      t.eq(deploy_command "once", 4)
    end)
  end)
end

t.it("a worker that was already failing does not fail an unrelated deployment", function()
  local c <close> = start(nil, { a = {}, b = {} })
  local a = worker("a", { restart_ms = 100, restart_max_ms = 100, well_after_ms = 500 })
  t.ok(deploy(c, { a }, 0))
  -- The first exit occurs during the rollout, but before the leader has switched.
  c:program("a", { run_ms = 300, code = 1 })
  order(c, "a", nil)
  t.eq(deploy(c, { a, worker "b" }), 2)
end)

t.describe("a trial waits for a worker whose last holder has failed", function()
  local function start_without_holder()
    local c = start(nil, { a = {}, exits = { run_ms = 500, code = 3 } })
    t.ok(deploy(c, { worker("a", { sticky = true, lease_ms = 4000 }) }, 0))
    local node = singleton.wait_for(c, "a").node
    if c:leader().id == node then t.ok(c:transfer()) end
    c:crash(node, { host = true })
    c:run_for(2500)
    return c, node
  end

  t.it("and gives it a whole trial period in which to fail", function()
    local c <close> = start_without_holder()
    local _, err = deploy(c, { worker("a", { sticky = true, argv = { "exits" } }) })
    t.match(t.ok(err).message, "worker a: exited with code 3")
  end)

  t.it("but not for workers that are stopped or have no online node", function()
    local c <close>, node = start_without_holder()
    order(c, "b", "stopped")
    t.ok(deploy(c, { worker("a", { sticky = true }), worker "b", worker("c", { nodes = { "n" .. node } }) }))
    local runs = c:programs "a"
    t.ge(c:now_ms() - runs[#runs].started_ms, 2000)
    t.eq(runs[#runs].ended_ms, nil)
  end)
end)

t.it("a trial fails if a worker never starts", function()
  local c <close> = t.cluster { n = 1 }
  c:start()
  c:wait_leader()
  t.ok(c:propose("kv", "set", { key = "lock/singleton/worker/a/holder", value = "n9" }))
  t.ok(c:deploy("worker", "bundled:worker",
    { config = { workers = { worker("a", { sticky = true }) } }, trial_ms = 1000, wait = false }))
  c:run_for(140000)
  t.match(t.ok(select(2, c:wait_rollout "worker")).message, "worker a has not started")
end, LONG)

t.it("a worker that has failed one trial also fails the next", function()
  local c <close> = start(nil, {})
  t.err("rejected", deploy(c, { worker "typo" }))
  t.err("rejected", deploy(c, { worker("typo", { stop_ms = 1 }) }))
end)

t.it("an order ends the suspension of a worker", function()
  local c <close> = start({ worker("a", { give_up_after = 1 }) }, { a = {} })
  local node = singleton.wait_for(c, "a").node
  c:crash(node)
  c:restart(node)
  c:wait_leader()
  c:run_until(function() return record(c, "a").state == "given_up" end, 5000, "the suspension")
  order(c, "a", nil)
  singleton.wait_for(c, "a")
end)

t.it("a local worker that crashes nodes is suspended even if its command differs between them", function()
  local c <close> = t.cluster { n = 5 }
  c:program "a"
  c:start()
  c:wait_leader()
  for id = 1, 5 do
    local workers = { worker("a", { argv = { "a", "--id=" .. id }, give_up_after = 2 }) }
    t.ok(c:reload(id, { scripts = { "bundled:worker" }, config = { workers = workers } }))
  end
  for _ = 1, 2 do c:crash(singleton.wait_for(c, "a").node) end
  c:wait_leader()
  c:run_until(function() return record(c, "a").state == "given_up" end, 10000, "the suspension")
end)

t.it("a restricted worker runs only on permitted nodes, and also fails over only to those", function()
  local a = worker("a", { labels = { "ssd" }, restart_ms = 10, give_up_after = 2 })
  local c <close> = start({ a, worker("b", { nodes = { "n3" } }) }, { a = {}, b = {} })
  t.eq(singleton.wait_for(c, "b").node, 3)
  c:run_for(6500)
  t.match(problems(c, 1), "worker a is not running")
  c:program("a", { node = 1, run_ms = 1, code = 1 })
  t.ok(c:set_labels(1, { "ssd" }))
  c:run_for(1000)
  t.ge(#c:programs "a", 5, "the worker is not given up while no other node has the label")
  t.ok(c:set_labels(2, { "ssd" }))
  t.eq(singleton.wait_for(c, "a", 1).node, 2)
  t.eq(roster(c, 3)[1], { name = "a", placement = "labels ssd" })
end)

t.it("one broken worker does not keep another from failing over", function()
  local a, b = worker("a", { sticky = true }), worker("b", { sticky = true })
  a.restart_ms, a.give_up_after, b.restart_ms, b.give_up_after = 100, 1, 100, 1
  local c <close> = start({ a, b }, { a = { run_ms = 1, code = 1 }, b = { run_ms = 9000 } })
  local node = singleton.wait_for(c, "b").node
  c:run_for(8000)
  for id = 1, 3 do t.ok(c:query("kv", "get", { key = "worker/given_up/n" .. id }).value) end
  singleton.wait_for(c, "b", node)
end)

t.it("a worker that becomes healthy on a node does not make another one return to it", function()
  local a = worker("a", { sticky = true, restart_ms = 100, restart_max_ms = 100, give_up_after = 2 })
  local workers = { a }
  for i = 1, 3 do workers[i + 1] = worker("b" .. i, { argv = { "b" }, nodes = { "n" .. i } }) end
  local c <close> = start(workers, { a = { run_ms = 1, code = 1 }, b = {} })
  c:run_for(9000)
  local token = record(c, "a").token
  local other = { key = record(c, "a").node == "n1" and "worker/given_up/n2" or "worker/given_up/n1" }
  local version = t.ok(c:query("kv", "get", other)).version
  c:run_for(4000)
  t.eq(record(c, "a").token, token)
  t.eq(t.ok(c:query("kv", "get", other)).version, version, "nothing is rewritten")
  for id = 1, 3 do t.ok(t.ok(c:query("kv", "get", { key = "worker/given_up/n" .. id })).value.workers.a) end
end)

t.it("a node records all workers that it gives up on at the same time", function()
  local workers = {}
  for i = 1, 5 do workers[i] = worker("missing" .. i, { restart_ms = 60000, give_up_after = 1 }) end
  local c <close> = start(workers, {})
  c:run_for(1000)
  local entries = t.ok(c:query("kv", "get", { key = "worker/given_up/n" .. c:leader().id })).value.workers
  for i = 1, 5 do t.ok(entries["missing" .. i]) end
end)

t.it("a long stop_ms does not delay the failover of a sticky worker", function()
  local workers = { worker("a", { sticky = true, stop_ms = 600000 }) }
  local c <close> = start(workers, { a = { ignores_stop = true } })
  local node, failed_ms = singleton.wait_for(c, "a").node, c:now_ms()
  c:isolate(node)
  t.lt(singleton.wait_for(c, "a", node).started_ms - failed_ms, 20000)
  c:check_no_overlap { program = "a" }
end)

t.it("a worker that is stopping for a restart of its app is not reported as a problem", function()
  local c <close> = start({ worker("a", { sticky = true, stop_ms = 600000 }) }, { a = { stop_ms = 10000 } })
  local node = singleton.wait_for(c, "a").node
  local reload = mk.task.spawn(c.reload, c, node, { force = true })
  c:run_for(9000)
  t.eq(problems(c, node % 3 + 1), "")
  t.ok(reload:join())
end)

t.it("a worker waits for a process slot, which is reported but is not a failure", function()
  local c <close> = start({ worker "a" }, { a = {}, hog = {} })
  local node = singleton.wait_for(c, "a").node
  wait_order(c, "a", order(c, "a", "stopped"))
  t.ok(c:deploy("filler", "scripts/filler.lua", { trial_ms = 0 }))
  c:node(node):eval 'mk.emit "filler.start"'
  c:run_for(1000)
  t.ok(c:node(node):eval [[
    repeat
      local process = mk.exec.spawn({ "hog" }, { stdout = "drop", stderr = "drop" })
      hog = process or hog
    until not process
    return true
  ]])
  order(c, "a", nil)
  c:run_for(7500)
  t.match(problems(c, node), "worker a is waiting for a process slot on n" .. node)
  c:node(node):eval "hog:kill()"
  c:run_for(1500)
  t.eq({ #c:programs "a", record(c, "a").exits_total, (problems(c, node):find "worker a") }, { 2, 0 })
end)

t.it("100 sticky workers are spread over the nodes, and survive a drain [slow]", function()
  local workers = {}
  for i = 1, 100 do workers[i] = worker("w" .. i, { sticky = true, argv = { "w", tostring(i) } }) end
  local c <close> = start(workers, { w = {} })
  local function count_running()
    local counts = { 0, 0, 0 }
    for _, run in ipairs(c:programs "w") do
      if not run.ended_ms then counts[run.node] = counts[run.node] + 1 end
    end
    return counts
  end
  c:run_for(3000)
  t.eq(#c:programs "w", 100)
  t.le(math.max(table.unpack(count_running())), 40)
  t.ok(c:drain(1))
  c:run_for(500)
  local counts = count_running()
  t.eq({ counts[1], counts[2] + counts[3], problems(c, 2) }, { 0, 100, "" })
end)

t.it("a failing sticky worker reaches the only node on which it works, however loaded that is", function()
  local workers = {}
  for i = 1, 3 do workers[i] = worker("other" .. i, { argv = { "other" }, nodes = { "n3" } }) end
  local c <close> = start(nil, { other = {}, a = {} })
  for node = 1, 2 do c:program("a", { node = node, run_ms = 1, code = 1 }) end
  t.ok(deploy(c, workers, 0))
  workers[4] = worker("a", { sticky = true, fails_trial = false, restart_ms = 4000, give_up_after = 2 })
  t.ok(deploy(c, workers, 0))
  c:run_for(30000)
  t.eq(singleton.wait_for(c, "a").node, 3)
  t.le(#c:programs "a", 5)
end)

t.it("a stopped worker does not keep its only node from being drained and restarted", function()
  local c <close> = start({ worker("a", { nodes = { "n1" } }) }, { a = {} })
  singleton.wait_for(c, "a")
  c:run_for(100)
  wait_order(c, "a", order(c, "a", "stopped"))
  t.ok(c:drain(1, 5000))
  order(c, "a", nil)
  c:run_for(3000)
  t.eq(#c:programs "a", 1, "it does not start on the drained node")
  order(c, "a", "stopped")
  c:stop(1)
  c:start(1)
  c:run_for(6000)
  t.eq(problems(c, 1):find "worker", nil)
end)

t.describe("a broken worker fails its trial while the leader waits for a slow one", function()
  local function workers(version, program)
    return { worker("a", { stop_ms = 100000, env = { VERSION = version } }),
      worker("b", { argv = { program } }) }
  end

  t.it("in a rollback [slow]", function()
    local c <close> = start(nil, { a = { stop_ms = 40000 }, b = {} })
    t.ok(deploy(c, workers("1", "b"), 0))
    c:run_for(1000)
    t.err("rejected", deploy(c, workers("2", "typo")))
    t.err("rejected", deploy(c, workers("3", "another typo")))
  end, { timeout_ms = 400000 })

  t.it("in a transfer [slow]", function()
    local c <close> = start(nil, { a = { stop_ms = 40000 }, b = {} })
    t.ok(deploy(c, workers("1", "b"), 0))
    c:run_for(1000)
    local transfer = mk.task.spawn(c.transfer, c)
    t.err("rejected", deploy(c, workers("1", "typo")))
    transfer:join()
  end, LONG)
end)

for _, sticky in ipairs { false, true } do
  t.it(("a drain waits for a worker that fails on its next node (sticky: %s)"):format(sticky), function()
    local c <close> = start({ worker("a", { sticky = sticky, well_after_ms = 1000 }) }, { a = {} })
    local node = singleton.wait_for(c, "a").node
    for _, other in ipairs { node % 3 + 1, (node + 1) % 3 + 1 } do
      c:program("a", { node = other, run_ms = 500, code = 1 })
    end
    local _, err = c:drain(node, 6000)
    t.match(t.ok(err).message, "worker.a .*has failed on n%d: exited with code 1")
    for other = 1, 3 do c:program("a", { node = other }) end
    t.ok(c:drain(node, 20000))
  end)
end

t.describe("a drain follows a worker to its next node", function()
  -- Returns the cluster and the node of a worker that has just exited once and been restarted.
  local function start_after_exit(sticky)
    local c = start({ worker("a", { sticky = sticky, restart_ms = 100 }) }, {})
    c:program("a", function() return { run_ms = #c:programs "a" > 1 and math.huge or 0 } end)
    c:run_until(function() return #c:programs "a" > 1 end, 5000, "the restart")
    return c, singleton.wait_for(c, "a").node
  end

  local function break_elsewhere(c, node)
    for _, other in ipairs { node % 3 + 1, (node + 1) % 3 + 1 } do
      c:program("a", { node = other, run_ms = 1500, code = 1 })
    end
  end

  t.it("if it has exited recently, but does not blame the next node for that exit", function()
    local c <close>, node = start_after_exit(true)
    t.ok(c:drain(node, 4000))
  end)

  t.it("if it has exited recently and fails there", function()
    local c <close>, node = start_after_exit(false)
    for other = 1, 3 do c:program("a", { node = other, run_ms = 500, code = 1 }) end
    t.match(t.ok(select(2, c:drain(node, 3000))).message, "worker a has failed on n%d")
  end)

  local config = { workers = { worker("a", { stop_ms = 1 }) } }
  for _, case in ipairs {
    { "restarted", { force = true } },
    { "reconfigured", { scripts = { "bundled:worker" }, config = config } },
  } do
    local change, options = case[1], case[2]
    t.it(("if the app is %s in the meantime"):format(change), function()
      local c <close> = start({ worker "a" }, { a = {} })
      local node = singleton.wait_for(c, "a").node
      break_elsewhere(c, node)
      t.err("timeout", c:drain(node, 1000))
      t.ok(c:reload(node, options))
      t.match(t.ok(select(2, c:drain(node, 3000))).message, "worker a has failed on n%d")
    end)
  end

  t.it("unless it has been given up on the drained node, or has left in an earlier drain", function()
    local c <close> = start({ worker("a", { restart_ms = 100, give_up_after = 2 }), worker "b" },
      { a = { run_ms = 1, code = 1 }, b = {} })
    local node = singleton.wait_for(c, "b").node
    c:run_for(1000)
    t.ok(c:drain(node, 4000))
    t.ok(c:undrain(node))
    c:program("b", { run_ms = 1, code = 1 })
    wait_order(c, "b", order(c, "b", nil))
    c:run_for(200)
    t.ok(c:drain(node, 1000))
  end)
end)

t.it("a worker that keeps failing everywhere does not block a drain, even if it is never given up", function()
  local failing = worker("a", { restart_ms = 10, restart_max_ms = 2000, give_up_after = 0 })
  local c <close> = start({ failing }, { a = { run_ms = 1, code = 1 } })
  c:run_for(4000)
  for _ = 1, 2 do
    local node = c:leader().id
    t.ok(c:drain(node, 3000))
    c:run_for(2500)
    c:undrain(node)
  end
end)
