-- Child processes of scripts. A leader-only process must exit before the next leader starts its
-- own. The checks use the simulator's process records.
local t = require "moonkeeper.test"

local function wait_worker(c, other_than)
  return c:run_until(function()
    local runs = c:programs("worker")
    local last = runs[#runs]
    return last and not last.ended_ms and last.node ~= other_than and last or nil
  end, 10000, "a worker")
end

local function cluster()
  return t.cluster { n = 3, scripts = { "tests/scenarios/scripts/worker.lua" } }
end

t.describe("a worker on the leader", function()
  t.it("never runs on two nodes at once under crashes, pauses and partitions [slow]", function()
    local c <close> = cluster()
    c:program("worker", { ignores_stop = true })
    c:start()
    for round = 1, 12 do
      local run = wait_worker(c)
      c:run_for(20 * round)
      local undo, moves = nil, true
      if round % 4 == 0 then
        c:pause(run.node)
        undo = c.resume
      elseif round % 4 == 1 then
        c:isolate(run.node)
        undo = c.connect
      elseif round % 4 == 2 then
        c:crash(run.node, { host = round % 8 == 2 })
        undo = c.restart
      else
        moves = c:transfer(run.node % 3 + 1) and true -- may fail if the target just restarted
      end
      wait_worker(c, moves and run.node)
      if undo then
        undo(c, run.node)
      end
    end
    t.ge(#c:check_no_overlap { program = "worker" }, 10)
  end, { modes = { "sim" }, seeds = 20, timeout_ms = 600000 })

  t.it("is stopped gracefully during a leadership transfer", function()
    local c <close> = cluster()
    c:program("worker", { stop_ms = 400 })
    c:start()
    local run = wait_worker(c)
    c:run_for(50)
    c:stop(run.node)
    wait_worker(c, run.node)
    local runs = c:check_no_overlap { program = "worker" }
    t.eq(runs[1].code, 0)
    t.eq(runs[1].arguments, runs[1].env.MOONKEEPER_FENCE)
  end, { modes = { "sim" }, seeds = 20 })

  t.it("is killed before peers are notified of a node crash", function()
    local c <close> = cluster()
    c:program("worker")
    c:start()
    local run = wait_worker(c)
    local mark = c:now_ms()
    c:crash(run.node)
    t.eq(c:programs("worker")[1].signal, "KILL")
    t.lt(c:programs("worker")[1].ended_ms, mark + 1)
    wait_worker(c, run.node)
    c:check_no_overlap { program = "worker" }
  end, { modes = { "sim" }, seeds = 20 })

  t.it("is restarted when it exits", function()
    local c <close> = cluster()
    c:program("worker", { run_ms = { 100, 200 }, code = 3, stdout = "hello\n" })
    c:start()
    c:run_until(function()
      return #c:programs("worker") >= 4
    end, 10000, "four runs")
    t.eq(c:programs("worker")[1].code, 3)
    c:check_no_overlap { program = "worker" }
  end, { modes = { "sim" } })
end)

t.describe("a process started by a deferred function in while_leader", function()
  for what, fault in pairs {
    ["leadership transfer"] = function(c)
      t.ok(c:transfer())
    end,
    ["graceful shutdown"] = function(c, id)
      c:stop(id)
    end,
    ["lease loss"] = function(c, id)
      c:isolate(id)
    end,
    ["reload"] = function(c, id)
      t.eq(t.ok(c:reload(id, { force = true }))[1].outcome, "reloaded")
    end,
  } do
    t.it("exits before the next run starts: " .. what, function(mode)
      local c <close> = t.cluster {
        mode = mode,
        scripts = { "tests/scenarios/scripts/registration.lua" },
        election_ms = { 150, 170 },
        heartbeat_ms = 50,
      }
      c:program("registry", { run_ms = { 1, 3 } })
      c:http_server("http://registry.example/")
      c:start()
      local leader = c:wait_leader()
      local function runs()
        return c:programs "registry"
      end
      c:run_until(function()
        return runs()[1] and runs()[1].ended_ms
      end, 5000, "the leader registers")
      local since = c:now_ms()
      fault(c, leader.id)
      c:run_until(function()
        return #runs() == 3 and runs()[3].ended_ms
      end, 5000, "the next one registers")
      t.eq({ runs()[2].node, runs()[2].arguments, runs()[2].code }, { leader.id, "del", 0 })
      t.le(runs()[2].ended_ms, runs()[3].started_ms)
      t.lt(runs()[3].ended_ms - since, 1000)
      t.eq(#c:http_requests(), 1)
    end, { modes = { "sim" }, seeds = 10 })
  end
end)

t.it(
  "a program that is slow to stop does not make the loss of leadership a script error",
  function(mode)
    local c <close> = t.cluster {
      mode = mode,
      scripts = { "bundled:leader" },
      config = { programs = { { name = "worker", argv = { "worker" } } } },
    }
    c:program("worker", { stop_ms = 200 })
    c:start()
    local first = wait_worker(c)
    c:isolate(first.node)
    wait_worker(c, first.node)
    t.eq(c:events { name = "error" }, {})
  end,
  { modes = { "sim" } }
)

t.describe("mk.exec.run in simulation", function()
  t.it("returns the configured result, and fails for a program that is not defined", function()
    local c <close> = t.cluster { n = 1 }
    c:program("greet", { run_ms = 50, code = 2, stdout = "hello", stderr = "oh" })
    c:program("hang", { stop_ms = 10 })
    c:start()
    local node = c:wait_leader()
    t.eq(
      node:eval [[ local r = mk.exec.run { "greet", "me" }
      return { r.code, r.stdout, r.stderr, r.timed_out } ]],
      { 2, "hello", "oh", false }
    )
    t.eq(
      node:eval [[ local r = mk.exec.run({ "hang" }, { timeout_ms = 100 })
      return { r.code, r.timed_out } ]],
      { 0, true }
    )
    t.match(
      node:eval [[ return tostring(select(2, mk.exec.run { "nothing" })) ]],
      "cannot run nothing: the scenario has no such program"
    )
    t.eq(c:programs("greet")[1].arguments, "me")
  end, { modes = { "sim" } })

  t.it("handles os.execute and io.popen by running the simulated program sh", function()
    local c <close> = t.cluster { n = 1 }
    c:program("sh", { run_ms = 50, code = 2, stdout = "3 files\nin all\n" })
    c:start()
    local node = c:wait_leader()
    t.eq(node:eval [[ return { os.execute "ls | wc -l" } ]], { nil, "exit", 2 })
    t.eq(
      node:eval [[ local f = io.popen "ls | wc -l"
      return { f:read("n"), f:read("a"), f:close() } ]],
      { 3, " files\nin all\n", nil, "exit", 2 }
    )
    t.eq(
      node:eval [[ local f <close> = io.popen("cat", "w")
      return { f:write("lost") == f, f:close() } ]],
      { true, nil, "exit", 2 }
    )
    t.eq(c:programs("sh")[1].arguments, "-c ls | wc -l")
    t.eq(#c:programs "sh", 3)
    c:program("sh")
    t.eq(node:eval [[ return mk.task.with_timeout(20, os.execute, "sleep 1000") == nil ]], true)
    c:run_until(function()
      return c:programs("sh")[4].ended_ms
    end, 1000, "the process exits")
    t.eq(c:programs("sh")[4].signal, "TERM")
  end, { modes = { "sim" } })

  t.it("a scope waits for processes started by its deferred functions", function(mode)
    local c <close> = t.cluster { n = 1, mode = mode }
    c:program("job", { stop_ms = 1000 })
    c:start()
    t.ok(c:wait_leader():eval [[
      mk.task.scope(function()
        mk.task.defer(function()
          local job <close> = mk.task.spawn(mk.exec.run, { "job" })
          job:join(100)
        end)
      end)
      return true
    ]])
    t.eq(c:programs("job")[1].code, 0)
  end, { modes = { "sim" } })

  t.it("a function fails when its own deferred function is killed", function()
    local c <close> = t.cluster { n = 1 }
    c:program "job"
    c:start()
    local _, err = c:wait_leader():eval [[
      return mk.task.with_timeout(60000, function()
        mk.task.defer(function() mk.exec.run({ "job" }, { check = true }) end)
        return "done"
      end)
    ]]
    t.match(tostring(err), "deferred functions timed out")
  end, { modes = { "sim" } })

  t.it("a function's result is preserved when a leftover process is killed", function()
    local c <close> = t.cluster { n = 1 }
    c:program("stubborn", { ignores_stop = true })
    c:start()
    t.eq(
      c:wait_leader():eval [[
      return mk.task.with_timeout(60000, function()
        assert(mk.exec.spawn { "stubborn" })
        mk.task.sleep(50)
        return "done"
      end)
    ]],
      "done"
    )
    t.eq(c:programs("stubborn")[1].signal, "KILL")
  end, { modes = { "sim" } })

  t.it(
    "the caller of a killed task resumes only after the task's processes exit [slow]",
    function(mode)
      local c <close> = t.cluster { n = 1, mode = mode }
      c:program("job", { ignores_stop = true })
      c:start()
      local leader = c:wait_leader()
      for _, work in ipairs {
        [[mk.task.scope(function() -- exceeded the CPU time limit
        mk.task.spawn(job)
        mk.task.sleep(100)
        while true do end
      end)]],
        [[mk.lock.with("job", function() -- exceeds the cleanup timeout
        mk.task.defer(function() mk.task.spawn(job):join() end)
      end)]],
      } do
        t.match(
          leader:eval(([[
        local function job() mk.exec.run({ "job" }, { stop_ms = 2000 }) end
        return tostring(select(2, pcall(function() %s end)))
      ]]):format(work)),
          "killed"
        )
        local runs = c:programs "job"
        t.eq(runs[#runs].signal, "KILL", "the process was killed before the call returned")
      end
      t.eq(#c:programs "job", 2)
    end,
    { modes = { "sim" }, seeds = 5 }
  )
end)

t.it("wait returns an error if the stopping app has abandoned the process", function()
  local c <close> =
    t.cluster { n = 1, scripts = { "tests/scenarios/scripts/waits_in_cleanup.lua" } }
  c:program "job"
  c:start()
  c:run_for(2000)
  t.ok(c:reload(1, { force = true }))
  c:run_for(2000)
  t.eq(c:events({ name = "job.waited" })[1].payload, { code = "canceled" })
end, { modes = { "sim" } })

t.it("a program whose start is canceled does not run beside the deferred functions", function()
  local c <close> = t.cluster { n = 1 }
  c:program("job", { run_ms = 3000 })
  c:program("undo", { run_ms = 1000 })
  c:start()
  t.ok(c:wait_leader():eval [[
    local task = mk.task.spawn(function()
      mk.task.defer(function() mk.exec.run { "undo" } end)
      mk.exec.run { "job" }
    end)
    mk.task.sleep(0)
    task:cancel()
    task:wait()
    return true
  ]])
  local undo = t.ok(c:programs("undo")[1])
  for _, job in ipairs(c:programs "job") do
    t.lt(job.ended_ms, undo.started_ms + 100)
  end
end, { modes = { "sim" }, seeds = 5 })
