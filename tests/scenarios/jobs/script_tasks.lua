-- Guarantees of the bundled tasks script. See explore/tasks.lua for tests under faults.
local t = require "moonkeeper.test"
local tasks = require "lib.tasks"

t.describe("tasks", function()
  t.it("run once each on followers and record their outcome [slow]", function(mode)
    local c <close> = tasks.cluster(mode)
    local leader = tasks.start(c)
    local good, bad = {}, tasks.submit(c, { argv = { "fails" } })
    for i = 1, 7 do
      good[i] = tasks.submit(c, { argv = { "works", "{id}" } })
    end
    for _, id in ipairs(good) do
      tasks.wait(c, id, "done")
    end
    local failed = tasks.wait(c, bad, "failed")
    t.eq({ failed.code, failed.output, failed.attempt }, { 3, "oh\n", 1 })
    local runs = c:programs("works")
    t.eq(#runs, 7)
    for _, run in ipairs(runs) do
      t.eq(tasks.get(c, run.arguments).state, "done", "{id} is the ID")
    end
    for _, run in ipairs(runs) do
      t.ne(run.node, leader.id, "followers are preferred")
    end
  end, { seeds = 4, modes = { "sim" } })

  t.it("still finish when the state quota is exhausted, but new ones are rejected", function(mode)
    local c <close> = tasks.cluster(mode)
    tasks.start(c)
    c:program("verbose", { run_ms = 1000, stdout = ("x"):rep(3000) })
    t.ok(c:propose("kv", "set", { key = "large", value = ("x"):rep(70000) }))
    local ids = {}
    for i = 1, 20 do
      ids[i] = tasks.submit(c, { argv = { "verbose" }, exclusive = true })
    end
    t.ok(c:propose("mk.quota", "set", { bytes = 65536 }))
    t.err("quota_exceeded", tasks.command(c, "submit", { argv = { "verbose" } }))
    for _, id in ipairs(ids) do
      tasks.wait(c, id, "done")
    end
    t.match(tasks.wait(c, ids[20], "done").error, "quota is exhausted")
  end, { seeds = 2, modes = { "sim" } })

  t.it("are spread evenly across nodes and wait for a free slot [slow]", function(mode)
    local c <close> = tasks.cluster(mode, { slots = 2 })
    tasks.start(c)
    for _ = 1, 8 do
      tasks.submit(c, { argv = { "works" } })
    end
    c:run_until(function()
      return #c:programs("works") == 6
    end, 5000, "two on each node")
    c:run_for(300)
    t.eq(#c:programs("works"), 6)
    local by_node = {}
    for _, run in ipairs(c:programs("works")) do
      by_node[run.node] = (by_node[run.node] or 0) + 1
    end
    for _, count in pairs(by_node) do
      t.eq(count, 2)
    end
    c:run_until(function()
      return tasks.count(c, "done") == 8
    end, 10000, "all are done")
  end, { seeds = 3, modes = { "sim" } })

  t.it("run on a node with the required label, even if that node is the leader", function(mode)
    local c <close> = tasks.cluster(mode)
    tasks.start(c)
    t.ok(c:set_labels(2, { "gpu" }))
    for round = 1, 2 do
      if round == 2 then
        t.ok(c:transfer(2))
      end
      c:wait_leader()
      local before = #c:programs("works")
      tasks.wait(c, tasks.submit(c, { argv = { "works" }, labels = { "gpu" } }), "done")
      t.eq(c:programs("works")[before + 1].node, 2)
    end
    t.err("not_found", tasks.command(c, "submit", { kind = "paint" }))
  end, { seeds = 3, modes = { "sim" } })

  t.it("run the command or handler of their kind and record the result [slow]", function(mode)
    local c <close> = tasks.cluster(mode)
    tasks.start(c)
    t.eq(tasks.wait(c, tasks.submit(c, { kind = "sum", args = { 1, 2, 3 } }), "done").result, 6)
    local value = tasks.wait(c, tasks.submit(c, { kind = "sum", args = "x" }), "failed")
    t.match(value.error, "a list of numbers")
    t.eq(tasks.wait(c, tasks.submit(c, { kind = "greet" }), "done").output, "hello\n")
  end, { seeds = 3, modes = { "sim" } })

  t.it("fail if their result is too large or too deeply nested to be stored [slow]", function(mode)
    local c <close> = tasks.cluster(mode)
    c:allow_errors "nested too deeply"
    tasks.start(c)
    local large = tasks.submit(c, { kind = "result", args = { bytes = 65536 } })
    t.match(tasks.wait(c, large, "failed").error, "result exceeds 65536 bytes")
    for depth = 19, 25 do
      local id = tasks.submit(c, { kind = "result", args = { depth = depth } })
      if depth == 19 then
        tasks.wait(c, id, "done")
      else
        t.match(tasks.wait(c, id, "failed").error, "nested too deeply")
      end
    end
  end, { modes = { "sim" } })

  t.it("honor their retries and timeout_ms settings [slow]", function(mode)
    local c <close> = tasks.cluster(mode)
    tasks.start(c)
    local value = tasks.wait(c, tasks.submit(c, { kind = "flaky" }), "failed", 20000)
    t.eq({ value.attempt, value.failures }, { 3, 3 })
    t.eq(#c:programs("fails"), 3)
    local timed_out =
      tasks.wait(c, tasks.submit(c, { argv = { "hangs" }, timeout_ms = 500 }), "failed")
    t.match(timed_out.error, "exceeded the time limit of 500 ms")
  end, { seeds = 3, modes = { "sim" } })

  t.it("are retried only after the failed handler's processes have exited [slow]", function(mode)
    local c <close> = tasks.cluster(mode)
    tasks.start(c)
    local function wait_for_runs(name, count)
      c:run_until(function()
        return #c:programs(name) == count
      end, 20000, name .. " runs")
    end
    for round, kind in ipairs { "stubborn", "stubborn", "hasty" } do
      local others =
        { tasks.submit(c, { argv = { "hangs" } }), tasks.submit(c, { argv = { "hangs" } }) }
      wait_for_runs("hangs", 2 * round) -- one on each follower
      tasks.submit(c, { kind = kind, exclusive = round == 1 })
      wait_for_runs("stubborn", 2 * round - 1)
      local node = "n" .. c:programs("stubborn")[2 * round - 1].node
      for _, id in ipairs(others) do
        if tasks.get(c, id).node ~= node then
          tasks.cancel(c, id)
        end
      end
      wait_for_runs("stubborn", 2 * round)
      local first, again = table.unpack(c:programs("stubborn"), 2 * round - 1)
      t.ne(again.node, first.node, "the retry runs on the less loaded node")
      t.ok(first.ended_ms, "the attempts do not overlap")
      t.le(first.ended_ms, again.started_ms)
      c:run_for(10000)
      for _, id in ipairs(others) do
        tasks.cancel(c, id)
      end
    end
  end, { seeds = 3, modes = { "sim" }, timeout_ms = 100000 })

  t.it("are retried on time despite clock skew [slow]", function(mode)
    local c <close> = tasks.cluster(mode)
    c:set_wall(nil, 1700000000000)
    local leader = tasks.start(c)
    -- The retry time is computed from the followers' clocks.
    c:set_wall(leader.id, 1700000000000 - 3600000)
    tasks.wait(c, tasks.submit(c, { kind = "flaky" }), "failed", 20000)
  end, { seeds = 3, modes = { "sim" } })

  t.it("can be canceled while queued or running", function(mode)
    local c <close> = tasks.cluster(mode, { slots = 1 })
    tasks.start(c)
    local ids = {}
    for i = 1, 5 do
      ids[i] = tasks.submit(c, { argv = { "hangs" }, exclusive = i % 2 == 0 })
    end
    c:run_until(function()
      return #c:programs("hangs") == 3
    end, 5000, "three run, two wait")
    for i = 5, 1, -1 do
      tasks.cancel(c, ids[i])
    end
    for i = 1, 5 do
      tasks.wait(c, ids[i], "canceled")
    end
    for _, run in ipairs(c:programs("hangs")) do
      t.ok(run.ended_ms, "the process was stopped")
    end
  end, { seeds = 3, modes = { "sim" } })

  -- Starts a task, stops its node with stop_node, and checks that another node reruns it. Returns
  -- both runs.
  local function run_elsewhere(c, exclusive, stop_node)
    local id = tasks.submit(c, { argv = { "slow" }, exclusive = exclusive })
    local before = #c:programs("slow")
    c:run_until(function()
      return #c:programs("slow") == before + 1
    end, 5000, "the task starts")
    local run = c:programs("slow")[before + 1]
    stop_node(run.node)
    tasks.wait(c, id, "done", 30000)
    local first, again = table.unpack(c:programs("slow"), before + 1)
    t.ne(again.node, first.node)
    t.le(first.ended_ms, again.started_ms)
    c:restart(first.node)
    c:run_for(2000)
    return first, again
  end

  t.it("move immediately on graceful shutdown, even if they are exclusive [slow]", function(mode)
    local c <close> =
      tasks.cluster(mode, { move_after_ms = 60000, lease_ms = 42000, finish_ms = 0 })
    tasks.start(c)
    for round = 1, 2 do
      local first, again = run_elsewhere(c, round == 2, function(id)
        t.ok(c:node(id):eval "return mk.raft.snapshot()")
        c:stop(id)
      end)
      t.le(again.started_ms - first.ended_ms, 1000)
      t.eq(
        t.ok(tasks.query(c, "poll", { limit = 0 })).workers["n" .. first.node].slots,
        4,
        "the restarted node advertises its slots despite the stale snapshot"
      )
    end
  end, { seeds = 3, modes = { "sim" }, timeout_ms = 200000 })

  t.it("respect the retry limit when every attempt crashes the node [slow]", function(mode)
    local c <close> = tasks.cluster(mode)
    tasks.start(c)
    for retries = 0, 2 do
      -- The crash is detected either by the leader or when the node restarts.
      for _, how in ipairs { {}, { auto_restart = true } } do
        local before = #c:programs("hangs")
        local id = tasks.submit(c, { argv = { "hangs" }, retries = retries })
        c:run_until(function()
          local runs = c:programs("hangs")
          local last = runs[#runs]
          if #runs > before and not last.ended_ms and c:node(last.node):alive() then
            c:crash(last.node, how)
            c:run_for(how.auto_restart and 3000 or 15000) -- The leader waits for move_after_ms.
            if not how.auto_restart then
              c:restart(last.node)
            end
          end
          return tasks.get(c, id).state == "failed"
        end, 60000, "the task fails")
        t.eq(#c:programs("hangs") - before, 1 + retries)
        t.match(tasks.get(c, id).error, "^the outcome is unknown: n%d crashed")
      end
    end
  end, { seeds = 3, modes = { "sim" }, timeout_ms = 600000 })

  t.it("finish even if their arguments nearly reach the command size limit [slow]", function(mode)
    local c <close> = tasks.cluster(mode, {}, { limits = { proposal_bytes = 1 << 20 } })
    tasks.start(c)
    local id = tasks.submit(c, { kind = "repeated", args = ("x"):rep((1 << 20) - 160) })
    c:run_for(500)
    t.eq(#tasks.wait(c, id, "done").result, 60000)
  end, { seeds = 2, modes = { "sim" } })

  t.it("are trimmed from the history when their records exceed history_bytes [slow]", function(mode)
    local c <close> = tasks.cluster(mode, { history_bytes = 35000 })
    tasks.start(c)
    tasks.submit_copies(c, 10, { kind = "result", args = { bytes = 10000 } })
    c:run_for(1000)
    t.eq({ tasks.count(c), tasks.count(c, "done") }, { 3, 3 })
  end, { modes = { "sim" } })

  t.it("are trimmed from the history in order of completion [slow]", function(mode)
    local c <close> = tasks.cluster(mode, { history = 5 })
    tasks.start(c)
    local first, last = tasks.submit(c, { argv = { "slow" } }), nil
    for _ = 1, 12 do
      last = tasks.submit(c, { kind = "sum", args = { 1 } })
    end
    tasks.wait(c, last, "done")
    c:run_until(function()
      return tasks.count(c) == 5
    end, 5000, "five are left")
    t.eq(tasks.get(c, last).state, "done")
    t.eq(tasks.wait(c, first, "done").attempt, 1)
    c:run_for(1000)
    t.eq(tasks.get(c, first).state, "done", "the last task to finish is retained")
  end, { seeds = 3, modes = { "sim" } })
end)

t.describe("invalid settings", function()
  t.it("produce a single error and leave the node running [slow]", function(mode)
    local function error_of(config)
      local c <close> =
        t.cluster { mode = mode, n = 1, scripts = { "bundled:tasks" }, config = config }
      c:allow_errors "config"
      c:start()
      local leader = c:wait_leader()
      c:run_for(500)
      local errors = c:events { name = "error" }
      t.eq(#errors, 1)
      t.ok(leader:alive())
      return errors[1].message
    end
    t.match(error_of { kinds = { a = {} } }, "config: kinds.a must have either argv or handler")
    t.match(
      error_of { kinds = { a = { handler = "nothing.there" } } },
      "config: kinds.a.handler: cannot load handler nothing.there"
    )
    t.match(error_of { slot = 3 }, "unknown key 'slot'; did you mean 'slots'")
  end, { modes = { "sim" } })
end)
