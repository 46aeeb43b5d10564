-- The bundled worker script: startup, restart, graceful stop and failover.
local t = require "moonkeeper.test"
local singleton = require "lib.singleton"

t.requires "sim" -- for c:program()

local function cluster(worker, more)
  worker.name, worker.argv = worker.name or "web", worker.argv or { "web", "--port", "80" }
  local config = { workers = { worker } }
  for key, value in pairs(more or {}) do config[key] = value end
  return t.cluster { n = 3, scripts = { "scripts/worker.lua" }, config = config }
end

local function starts(c, name)
  local list = {}
  for i, run in ipairs(c:programs(name)) do list[i] = run.started_ms end
  return list
end

-- Returns the value of a key, or nil.
local function kv(c, key)
  local found, err = c:query("kv", "get", { key = key })
  t.eq(err, nil)
  return type(found) == "table" and found.value or nil
end

t.describe("worker", function()
  t.it("stops without an error if it cannot update its record in time", function()
    local c <close> = cluster { stop_ms = 300 }
    c:program "web"
    c:start()
    singleton.wait_for(c, "web")
    c:run_for(100)
    c:inject { fault = "lose_request", kind = "write", subject = "^worker/workers/" }
    t.ok(c:transfer())
    t.eq(c:events { name = "error" }, {})
  end)

  t.it("runs on the current leader and publishes its location", function()
    local c <close> = cluster { stop_ms = 500, well_after_ms = 100 }
    c:program("web", { stop_ms = 100 })
    c:start()
    for _ = 1, 5 do
      local run = singleton.wait_for(c, "web")
      t.eq(run.node, c:wait_leader().id)
      t.eq(run.arguments, "--port 80")
      c:run_until(function() return (kv(c, "worker/workers/web") or {}).pid == run.pid end, 2000, "the key")
      t.eq(kv(c, "worker/workers/web").node, "n" .. run.node)
      c:run_until(function() return kv(c, "worker/workers/web").failures == 0 end, 2000, "a stable run")
      c:crash(run.node)
      singleton.wait_for(c, "web", run.node)
      c:restart(run.node)
    end
    t.eq(#c:check_no_overlap { program = "web" }, 6)
    c:check_token_order { program = "web" }
  end, { seeds = 10 })

  t.it("stops gracefully before the next instance starts", function()
    local c <close> = cluster { stop_ms = 4000 }
    c:program("web", { stop_ms = 3000 })
    c:start()
    local first = singleton.wait_for(c, "web")
    c:run_for(100)
    c:stop(first.node)
    singleton.wait_for(c, "web", first.node)
    local runs = c:check_no_overlap { program = "web" }
    t.eq(runs[1].code, 0)
    t.ge(runs[1].ended_ms - runs[1].started_ms, 3000)
    t.gt(runs[2].token, runs[1].token)
  end, { seeds = 10 })

  t.it("restarts with capped exponential backoff that resets after a stable run", function()
    local c <close> = cluster { restart_ms = 100, restart_max_ms = 1000, well_after_ms = 500,
      give_up_after = 0 }
    c:program("web", { run_ms = 50, code = 1 })
    c:start()
    c:run_until(function() return #c:programs("web") >= 7 end, 20000)
    local at, pauses = starts(c, "web"), {}
    for i = 2, 7 do pauses[i - 1] = at[i] - at[i - 1] - 50 end
    for i, expected in ipairs { 100, 200, 400, 800, 1000, 1000 } do
      t.ge(pauses[i], expected)
      t.le(pauses[i], expected + 60)
    end
    c:program("web", { run_ms = 600, code = 1 })
    c:run_until(function() return #c:programs("web") >= 9 end, 20000)
    at = starts(c, "web")
    t.le(at[9] - at[8] - 600, 160)
  end)

  t.it("transfers leadership away from a host on which the program keeps failing", function()
    local c <close> = cluster { restart_ms = 100, give_up_after = 3 }
    c:program("web")
    c:start()
    local bad = singleton.wait_for(c, "web").node
    c:program("web", { run_ms = 10, code = 127, node = bad })
    c:transfer(bad % 3 + 1)
    singleton.wait_for(c, "web", bad)
    t.ok(c:transfer(bad))
    local run = singleton.wait_for(c, "web", bad)
    t.eq(kv(c, "worker/given_up/n" .. bad).workers.web.reason, "exited with code 127")
    local mark = c:now_ms()
    c:run_for(60000)
    t.eq(#c:events { name = "leader_ready", since_ms = mark }, 0)
    t.eq(c:leader().id, run.node)
    c:check_no_overlap { program = "web" }
  end, { seeds = 10, timeout_ms = 200000 })

  t.it("treats a missing executable as a failure", function()
    local c <close> = cluster { restart_ms = 100, give_up_after = 2 }
    c:program("web", { node = 2 })
    c:start()
    local run = singleton.wait_for(c, "web")
    t.eq(run.node, 2)
    for _, key in ipairs { "worker/given_up/n1", "worker/given_up/n3" } do
      local record = kv(c, key)
      if record then t.match(record.workers.web.reason, "cannot run web") end
    end
  end, { seeds = 10 })

  t.it("tries each node once and then stops transferring leadership for avoid_ms [slow]", function()
    local c <close> = cluster({ restart_ms = 100, restart_max_ms = 1000, give_up_after = 3 },
      { avoid_ms = 300000 })
    c:program("web", { run_ms = 10, code = 1 })
    c:start()
    c:run_for(30000)
    t.le(#c:events { name = "leader_ready" }, 3)
    local mark, before = c:now_ms(), #c:programs("web")
    c:run_for(200000)
    t.eq(#c:events { name = "leader_ready", since_ms = mark }, 0)
    t.ge(#c:programs("web"), before + 100)
    c:run_for(200000)
    t.ge(#c:events { name = "leader_ready", since_ms = mark }, 1)
  end, { seeds = 3, timeout_ms = 600000 })

  t.it("clears a node's failure record after a stable run", function()
    local c <close> = cluster { restart_ms = 100, give_up_after = 2, well_after_ms = 1000 }
    c:program("web", { run_ms = 10, code = 1 })
    c:start()
    c:run_until(function() return kv(c, "worker/given_up/n" .. c:wait_leader().id) end, 20000)
    c:program("web")
    local run = singleton.wait_for(c, "web")
    c:run_for(1500)
    t.eq(kv(c, "worker/given_up/n" .. run.node), nil)
  end, { seeds = 5 })

  -- For `ms` milliseconds, crashes every node that starts the program. Returns the number of
  -- crashes.
  local function poison(c, name, ms)
    local end_ms, killed = c:now_ms() + ms, {}
    while c:now_ms() < end_ms do
      for _, run in ipairs(c:programs(name)) do
        if not run.ended_ms and not killed[run.started_ms] and c:node(run.node):alive() then
          killed[run.started_ms] = true
          killed[#killed + 1] = run
          c:crash(run.node, { auto_restart = true })
        end
      end
      c:run_for(20)
    end
    return #killed
  end

  t.it("is disabled after it crashes several leaders, until its record is deleted [slow]", function()
    local c <close> = t.cluster { n = 3, scripts = { "scripts/worker.lua" }, config = {
      avoid_ms = 300000, workers = { { name = "good", argv = { "good" } },
        { name = "poison", argv = { "poison" } } } } }
    c:program("poison")
    c:program("good")
    c:start()
    t.eq(poison(c, "poison", 100000), 5)
    t.eq(kv(c, "worker/workers/poison").state, "given_up")
    t.eq(kv(c, "worker/workers/poison").losses, 5)
    t.eq(kv(c, "worker/workers/good").failures, 0, "the other worker is not suspended")
    t.eq(c:wait_leader():metrics()['moonkeeper_script_worker_given_up{app="worker"}'], 1)
    c:run_until(function()
      for _, problem in ipairs(c:wait_leader():status().problems) do
        if problem.cause:find "worker poison is suspended" then return true end
      end
    end, 2000, "a status alert")
    c:transfer()
    t.eq(poison(c, "poison", 20000), 0, "the next leader does not start the worker")
    t.ok(c:propose("kv", "delete", { key = "worker/workers/poison" }))
    singleton.wait_for(c, "poison")
    c:check_no_overlap { program = "good" }
  end, { seeds = 3, timeout_ms = 600000 })

  t.it("is resumed when avoid_ms has elapsed or its command is changed [slow]", function()
    local c <close> = cluster({ give_up_after = 3 }, { avoid_ms = 60000 })
    c:program("web")
    c:program("fixed")
    c:start()
    t.eq(poison(c, "web", 50000), 3)
    t.eq(poison(c, "web", 60000), 1)
    for id = 1, 3 do
      c:reload(id, { scripts = { "scripts/worker.lua" },
        config = { workers = { { name = "web", argv = { "fixed" } } } } })
    end
    singleton.wait_for(c, "fixed")
  end, { seeds = 3, timeout_ms = 600000 })

  t.it("is resumed when a node that appeared to have crashed responds again", function()
    local c <close> = cluster { give_up_after = 1 }
    c:program("web")
    c:start()
    local paused = singleton.wait_for(c, "web").node
    c:pause(paused)
    c:run_for(5000)
    t.eq(#c:programs("web"), 1)
    c:resume(paused)
    c:run_until(function() return #c:programs("web") == 2 end, 3000, "the next attempt")
  end)

  t.it("moves to another node after an interrupted attempt is followed by a failure", function()
    local c <close> = cluster { give_up_after = 1 }
    c:program("web")
    c:start()
    local bad = singleton.wait_for(c, "web").node
    c:program("web", { run_ms = 10, code = 1, node = bad })
    c:pause(bad)
    c:run_for(850) -- longer than the lease, but shorter than the election timeout
    c:resume(bad)
    singleton.wait_for(c, "web", bad)
    t.eq(kv(c, "worker/given_up/n" .. bad).workers.web.reason, "exited with code 1")
  end)

  t.it("fails over each time the leader is paused, and is not suspended [slow]", function()
    local c <close> = cluster {}
    c:program("web")
    c:start()
    local run = singleton.wait_for(c, "web")
    for _ = 1, 8 do
      c:pause(run.node)
      local next_run = singleton.wait_for(c, "web", run.node)
      c:resume(run.node)
      run = next_run
    end
    c:check_no_overlap { program = "web" }
  end, { seeds = 5, timeout_ms = 300000 })

  t.it("restarts immediately when a paused leader regains its lease", function()
    local c <close> = t.cluster { n = 1, scripts = { "scripts/worker.lua" },
      config = { workers = { { name = "web", argv = { "web" }, restart_ms = 100 } } } }
    c:program("web")
    c:start()
    for lost = 1, 2 do -- After two crashes, workers are started one at a time.
      c:run_until(function() return #c:programs("web") == lost end, 5000, "a worker")
      c:crash(1)
      c:restart(1)
    end
    c:run_until(function() return #c:programs("web") == 3 end, 5000, "a trial run")
    c:pause(1)
    c:run_for(1000) -- longer than its lease
    c:resume(1)
    c:run_until(function() return #c:programs("web") == 4 end, 5000, "the next attempt")
    t.eq(c:programs("web")[4].token, c:programs("web")[3].token)
    c:check_no_overlap { program = "web" }
  end, { seeds = 5 })

  t.it("does not count attempts ended by a leadership transfer", function()
    local c <close> = cluster { stop_ms = 500, give_up_after = 2 }
    c:program("web", { stop_ms = 100 })
    c:start()
    local run = singleton.wait_for(c, "web")
    for _ = 1, 6 do
      t.ok(c:transfer(run.node % 3 + 1))
      run = singleton.wait_for(c, "web", run.node)
    end
    t.eq(#c:check_no_overlap { program = "web" }, 7)
  end, { seeds = 5 })

  t.it("supervises several processes independently", function()
    local c <close> = t.cluster { n = 3, scripts = { "scripts/worker.lua" }, config = { workers = {
      { name = "a", argv = { "a" } }, { name = "b", argv = { "b" }, restart_ms = 100 } } } }
    c:program("a")
    c:program("b", { run_ms = { 100, 300 } })
    c:start()
    c:run_until(function() return #c:programs("b") >= 3 end, 10000)
    t.eq(#c:programs("a"), 1)
    c:crash(c:leader().id)
    singleton.wait_for(c, "a", c:programs("a")[1].node)
    c:check_no_overlap { program = "a" }
    c:check_no_overlap { program = "b" }
  end, { seeds = 5 })

  t.it("reports an invalid setting by name and leaves the node running [slow]", function()
    local function failure(config)
      local c <close> = t.cluster { n = 1, scripts = { "scripts/worker.lua" }, config = config }
      c:allow_errors "config"
      c:start()
      c:wait_leader()
      c:run_until(function() return c:node(1):status().apps[1].state ~= "starting" end, 2000)
      local app = c:node(1):status().apps[1]
      t.eq(app.state, "failed")
      return app.error
    end
    local function failure_of(...) return failure { workers = { ... } } end
    t.match(failure {}, "workers is missing")
    t.match(failure_of { name = "a", argvs = { "a" } }, "workers%[1%]%.argvs'; did you mean 'argv'")
    t.match(failure_of { name = "a" }, "workers%[1%]%.argv is missing")
    t.match(failure_of { name = "a", argv = {} }, "workers%[1%]%.argv must have at least 1")
    t.match(failure_of { name = "a/b", argv = { "a" } }, "name must contain only letters")
    t.match(failure_of { name = "a", argv = { "a" }, stop_signal = "FOO" }, "stop_signal must be one of TERM")
    t.match(failure_of { name = "a", argv = { "a" }, sticky = false, labels = { "x" } },
      "workers%[1%]: a worker with nodes or labels cannot follow the leader")
    t.match(failure_of { name = "a", argv = { "a" }, env = { ["A=B"] = "" } },
      "env: invalid variable name 'A=B'")
    t.match(failure_of({ name = "a", argv = { "a" } }, { name = "a", argv = { "b" } }),
      "config: workers%[2%]%.name must be unique, but workers%[1%]%.name is also 'a'")
  end)
end)

t.describe("the API documentation example", function()
  t.it("runs unmodified", function()
    local c <close> = t.cluster { n = 3, scripts = { "tests/scenarios/scripts/api_worker.lua" },
      config = { worker = { argv = { "web" } } } }
    c:program("web", { stop_ms = 2000 })
    c:start()
    local first = singleton.wait_for(c, "web")
    c:run_for(100)
    c:stop(first.node)
    singleton.wait_for(c, "web", first.node)
    t.eq(c:check_no_overlap({ program = "web" })[1].code, 0)
  end, { seeds = 5 })
end)
