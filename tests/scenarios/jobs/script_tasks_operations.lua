-- Placement, maintenance and long queues in the bundled tasks script.
local process_slots = require "lib.process_slots"
local t = require "moonkeeper.test"
local core = require "moonkeeper.core"
local mk = require "moonkeeper"
local tasks = require "lib.tasks"

t.requires "sim"

local OPTIONS = { seeds = 2, timeout_ms = 300000 }

-- Starts a cluster whose leader is n1.
local function start(config, options)
  local c = tasks.cluster("sim", config, options)
  if tasks.start(c).id ~= 1 then
    t.ok(c:transfer(1))
  end
  return c
end

local function wait_running(c, program, count)
  c:run_until(function()
    return #tasks.running(c, program) == count
  end, 5000, program .. " is running")
  return tasks.running(c, program)[count]
end

local function find_problem(c, subject)
  c:run_for(8000)
  for _, problem in ipairs(t.ok(c:node(2):status()).problems) do
    if problem.subject == "tasks/" .. subject then
      return problem.cause
    end
  end
end

local function drain_reasons(c, id)
  c:run_for(1500) -- The queued tasks are examined once per second.
  return t.ok(c:node(id):status()).apps[1].drain.reasons
end

t.describe("placement", function()
  t.it("follows the nodes and replicated labels of a task [slow]", function()
    local c <close> = start()
    t.ok(c:set_labels(2, { "gpu" }))
    t.ok(c:set_labels(3, { "gpu", "ssd" }))
    local function node_of(task)
      task.argv = { "greets" }
      return tasks.wait(c, tasks.submit(c, task), "done").node
    end
    t.eq({ node_of { labels = { "gpu", "ssd" } }, node_of { labels = { "ssd" } } }, { "n3", "n3" })
    t.eq({ node_of { nodes = { "n1" } }, node_of { nodes = { "n1", "n3" } } }, { "n1", "n3" })
    local waiting = tasks.submit(c, { argv = { "greets" }, nodes = { "n2" }, labels = { "ssd" } })
    t.match(
      find_problem(c, "stranded/tasks/(none)"),
      "1 task without a kind in the queue cannot run"
    )
    t.ok(c:set_labels(2, { "ssd" }))
    t.eq(tasks.wait(c, waiting, "done", 100).node, "n2")
    t.eq(find_problem(c, "stranded/tasks/(none)"), nil)
  end, OPTIONS)

  t.it("follows the label and the other fields of a task that release 0.4 has queued", function()
    local c <close> = t.cluster { n = 3 }
    c:program("works", { run_ms = 10 })
    c:start()
    -- This stands in for version 1, whose import has set `name` and `is_invalid`.
    local source = t.ok(core.request("read_source", "lua/moonkeeper/machines/jobs.sm.lua"))
      :gsub("\n  version = %d+,", "\n  version = 1,")
      :gsub("key = NAME,", "%0 label = NAME,")
      :gsub("nodes = args.nodes,", "%0 label = args.label,")
      :gsub("keep = args.keep,", "%0 name = 'name', is_invalid = true,")
    t.ok(
      c:wait_leader():eval([[return require("moonkeeper.core").request("load", ..., {})]], source)
    )
    t.ok(
      tasks.command(
        c,
        "define",
        { limits = { history_bytes = 1, failed_history_bytes = 1 }, kinds = {} }
      )
    )
    local id = tasks.submit(c, { kind = "a", label = "gpu", policy = {} })
    t.ok(c:set_labels(1, { "gpu" }))
    t.ok(c:set_labels(2, { "ssd" }))
    local config = { kinds = { a = { argv = { "works", "{id}" }, labels = { "ssd" } } } }
    t.ok(c:deploy("tasks", "bundled:tasks", { config = config, trial_ms = 0 }))
    t.match(find_problem(c, "stranded/tasks/a"), "1 task of kind a in the queue cannot run")
    t.ok(c:set_labels(3, { "gpu", "ssd" }))
    t.eq(tasks.wait(c, id, "done").node, "n3")
    t.eq(c:programs("works")[1].arguments, id)
    t.err("conflict", tasks.command(c, "retry", { id = id }))
    t.gt(t.ok(c:query("mk.jobs", "mk.status", {})).version, 1)
  end)

  t.it("lets tasks wait while their label moves to another node [slow]", function()
    local c <close> = start { slots = 1 }
    t.ok(c:set_labels(2, { "gpu" }))
    local ids = tasks.submit_copies(c, 2, { argv = { "works" }, labels = { "gpu" } })
    wait_running(c, "works", 1)
    t.ok(c:set_labels(2, {}))
    c:run_for(1000)
    t.ok(c:set_labels(3, { "gpu" }))
    t.eq(tasks.wait(c, ids[2], "done").node, "n3")
  end)

  t.it(
    "avoids the nodes whose own settings refuse a task, without writing repeatedly [slow]",
    function()
      local function app(nodes)
        return {
          scripts = { "bundled:tasks" },
          config = { kinds = { k = { argv = { "p" }, nodes = nodes } } },
        }
      end
      local c <close> = start(nil, { n = 4 })
      c:program("p", { run_ms = 10 })
      for id = 1, 4 do
        t.ok(c:reload(id, app { id > 1 and "n4" or "n2" }))
      end
      c:run_for(1000)
      local value = tasks.wait(c, tasks.submit(c, { kind = "k" }), "done")
      t.eq({ value.node, value.attempt }, { "n4", 1 })
      t.ok(c:reload(4, app { "n1" }))
      local index = c:node(1):status().commit_index
      tasks.submit(c, { kind = "k" })
      c:run_for(5000)
      t.lt(c:node(1):status().commit_index - index, 20)
    end
  )

  t.it(
    "passes over a node that no longer runs the script, and a drain does not count on it [slow]",
    function()
      local c <close> = start { slots = 1 }
      t.ok(
        c:reload(
          3,
          { scripts = { { script = "tests/scenarios/scripts/listeners.lua", name = "x" } } }
        )
      )
      local ids = tasks.submit_copies(c, 2, { argv = { "works" }, nodes = { "n2", "n3" } })
      t.eq(tasks.wait(c, ids[2], "done").node, "n2")
      t.ok(tasks.start_drain(c, 2))
      local id = tasks.submit(c, { argv = { "works" }, nodes = { "n2", "n3" } })
      t.eq(drain_reasons(c, 2), { "a queued task has no other eligible node" })
      t.ok(c:reload(3, { scripts = { "bundled:tasks" }, config = {} }))
      t.eq(tasks.wait(c, id, "done").node, "n3")
    end
  )

  t.it("uses the leader if no other node offers slots [slow]", function()
    local c <close> = start { nodes = { n2 = { slots = 0 }, n3 = { slots = 0 } } }
    t.eq(tasks.wait(c, tasks.submit(c, { kind = "greet" }), "done").node, "n1")
  end)

  t.it("uses every eligible one of 32 members, and no other [long]", function()
    local c <close> = start({ slots = 1 }, { n = 32 })
    local expected = {}
    for id = 2, 32, 2 do
      t.ok(c:set_labels(id, { "even" }))
    end
    for id = 4, 32, 4 do
      t.ok(tasks.start_drain(c, id))
    end
    for id = 2, 32, 4 do
      expected[id] = 2
    end
    tasks.submit_copies(c, 16, { argv = { "works" }, labels = { "even" } })
    c:run_for(1500)
    local counts = {}
    for _, run in ipairs(c:programs "works") do
      counts[run.node] = (counts[run.node] or 0) + 1
    end
    t.eq(counts, expected)
  end)
end)

t.describe("a draining node", function()
  t.it("finishes its tasks, starts no others, and reports what remains [slow]", function()
    local c <close> = start()
    local running = tasks.submit(c, { argv = { "slow" }, nodes = { "n2" } })
    wait_running(c, "slow", 1)
    t.ok(tasks.start_drain(c, 2))
    local pinned = tasks.submit(c, { argv = { "works" }, nodes = { "n2" } })
    tasks.submit(c, { argv = { "works" }, labels = { "not on n2 either" } })
    tasks.submit_copies(c, 9, { argv = { "hangs" } })
    local stranded = "a queued task has no other eligible node"
    t.eq(drain_reasons(c, 2), { ("task %s is running"):format(running), stranded })
    t.eq(tasks.wait(c, running, "done").attempt, 1)
    t.eq(drain_reasons(c, 2), { stranded })
    t.eq(#c:programs(), 1 + 8, "only n1 and n3 have started tasks")
    t.eq(t.ok(tasks.query(c, "poll", { limit = 0 })).workers.n2.slots, 0)
    t.ok(c:undrain(2))
    t.eq(tasks.wait(c, pinned, "done").attempt, 1)
  end, OPTIONS)

  t.it("returns a task that was waiting for a process slot [slow]", function()
    local c <close> = start()
    c:program("hog", {})
    process_slots.use_up(c, 2)
    local id = tasks.submit(c, { kind = "greet" })
    t.eq(tasks.wait(c, id, "running").node, "n2")
    t.ok(c:drain(2))
    local value = tasks.wait(c, id, "done")
    t.eq({ value.node, value.failures }, { "n3", nil })
  end)

  t.it("returns a task that it has claimed just after the drain", function()
    local c <close> = start()
    c:run_for(500)
    local submission = mk.task.spawn(tasks.submit, c, { kind = "greet" })
    local node = c:wait_action { kind = "write", call = "mk.jobs.exchange", point = "before" }.node
    c:pause(node)
    t.ok(tasks.start_drain(c, node))
    c:resume(node)
    t.eq(tasks.wait(c, submission:join(), "done").attempt, 1)
    t.ne(c:programs()[1].node, node)
  end)
end)

t.describe("a graceful shutdown", function()
  t.it("lets tasks finish for finish_ms, even exclusive ones, and requeues the others", function()
    local c <close> = start { finish_ms = 15000 }
    c:program("long", { run_ms = 12000 })
    local finishes = tasks.submit(c, { argv = { "long" }, exclusive = true, nodes = { "n2" } })
    local interrupted = tasks.submit(c, { argv = { "hangs" }, exclusive = true, nodes = { "n2" } })
    local run = wait_running(c, "hangs", 1)
    wait_running(c, "long", 1)
    c:stop(2)
    t.eq({ tasks.get(c, finishes).state, tasks.get(c, interrupted).state }, { "done", "queued" })
    t.eq(tasks.get(c, interrupted).failures, nil)
    t.eq((c:programs("hangs")[1].ended_ms - run.started_ms) // 1000, 15)
  end, OPTIONS)

  t.it("of all nodes neither counts as a crash nor loses a result [slow]", function()
    local c <close> = start { finish_ms = 15000 }
    c:program("locked", {})
    local exclusive = tasks.submit(c, { argv = { "locked" }, exclusive = true, nodes = { "n2" } })
    wait_running(c, "locked", 1)
    local finishes = tasks.submit(c, { argv = { "slow" }, nodes = { "n2" } })
    local interrupted = tasks.submit(c, { argv = { "hangs" }, nodes = { "n2" } })
    wait_running(c, "hangs", 1)
    wait_running(c, "slow", 1)
    for _, id in ipairs { 3, 1, 2 } do
      c:stop(id)
    end
    c:start(2) -- A process that never has a quorum must preserve what the previous one saved.
    c:run_for(2000)
    c:stop(2)
    c:start()
    c:wait_leader()
    t.eq(tasks.wait(c, finishes, "done").attempt, 1)
    wait_running(c, "hangs", 1)
    t.eq({ tasks.get(c, interrupted).attempt, tasks.get(c, interrupted).failures }, { 2, nil })
    t.eq(#c:programs "slow", 1)
    c:run_for(10000) -- The old lock must expire.
    t.eq({ tasks.get(c, exclusive).state, tasks.get(c, exclusive).failures }, { "running", nil })
  end, OPTIONS)
end)

t.it("a planned stop honors a long stop_ms [slow]", function()
  local c <close> = start { finish_ms = 0 }
  local stops = {
    function(id)
      tasks.cancel(c, id)
    end,
    function()
      c:stop(2)
    end,
    function()
      c:reload(3, { force = true })
    end,
  }
  for i, stop in ipairs(stops) do
    local id =
      tasks.submit(c, { kind = "patient", exclusive = i == 2, nodes = { i == 3 and "n3" or "n2" } })
    wait_running(c, "stubborn", 1)
    local since_ms = c:now_ms()
    local stopping = mk.task.spawn(stop, id)
    c:run_for(21000)
    t.eq((c:programs("stubborn")[i].ended_ms - since_ms + 100) // 1000, 20)
    stopping:join()
  end
end, { timeout_ms = 300000 })

t.it("an exclusive attempt that loses its lease counts as failed [slow]", function()
  local c <close> = start { lease_ms = 1000, move_after_ms = 60000 }
  local id = tasks.submit(c, { argv = { "hangs" }, exclusive = true })
  local node = wait_running(c, "hangs", 1).node
  c:isolate(node)
  wait_running(c, "hangs", 0)
  c:heal()
  local task = tasks.wait(c, id, "failed", 20000)
  t.eq({ task.outcome, task.failures }, { "interrupted", 1 })
end)

t.it("the lease_ms of a kind replaces that of the app [slow]", function()
  local c <close> = start { lease_ms = 60000 }
  tasks.submit(c, { kind = "brief" })
  c:isolate(wait_running(c, "hangs", 1).node)
  wait_running(c, "hangs", 0)
end)

t.it("the problem of a failed task clears when its kind is removed [slow]", function()
  local c <close> = start()
  tasks.wait(c, tasks.submit(c, { kind = "flaky" }), "failed")
  t.match(find_problem(c, "failed/tasks/flaky"), "exited with code 3")
  for id = 1, 3 do
    t.ok(c:reload(id, { scripts = { "bundled:tasks" }, config = { slots = 1 } }))
  end
  t.eq({ find_problem(c, "failed/tasks/flaky"), find_problem(c, "failed/tasks/(none)") }, {})
end)

t.describe("a long queue", function()
  t.it(
    "of blocked tasks delays no others, even after an election, and is not in memory [slow]",
    function()
      local c <close> = start({}, { limits = { script_memory_bytes = 8 << 20 } })
      local args = ("x"):rep(20000) -- 10 MB in total
      tasks.submit_copies(c, 250, { kind = "sum", args = args, labels = { "missing" } })
      tasks.submit_copies(c, 250, { kind = "sum", args = args, delay_ms = 3600000 })
      t.ok(c:transfer(2))
      tasks.wait(c, tasks.submit(c, { kind = "sum", args = { 1 } }), "done", 300)
      t.match(find_problem(c, "stranded/tasks/sum"), "^[^%d]*250 tasks")
    end
  )

  t.it("with more placements than one step examines is processed without waiting [slow]", function()
    local c <close> = start()
    local labels = {}
    for i = 1, 600 do
      labels[i] = "l" .. i
    end
    local ids = t.ok(mk.task.map(labels, 50, function(label)
      return tasks.submit(c, { kind = "sum", args = {}, labels = { label } })
    end))
    for _, i in ipairs { 1, 501 } do
      t.ok(c:set_labels(2, { labels[i] }))
      -- A search that found nothing delays the next by 150 ms. A periodic one would take 1 s.
      tasks.wait(c, ids[i], "done", 300)
    end
  end)

  t.it("of empty tasks is run with fewer log entries than tasks [slow]", function()
    local c <close> = start { slots = 16 }
    t.ok(tasks.command(c, "pause", { kind = "sum" }))
    tasks.submit_copies(c, 500, { kind = "sum", args = {} })
    local first_index = c:node(1):commit_index()
    t.ok(tasks.command(c, "resume", { kind = "sum" }))
    c:run_for(1000)
    t.eq(tasks.count(c, "done"), 500)
    t.lt(c:node(1):commit_index() - first_index, 250)
  end)

  t.it("of short tasks runs within the slots [slow]", function()
    local c <close> = start { slots = 4, leader = "avoid", nodes = { n3 = { slots = 0 } } }
    tasks.submit_copies(c, 60, { kind = "greet" })
    c:run_for(1000)
    local runs = c:programs()
    t.eq({ tasks.count(c, "done"), #runs }, { 60, 60 })
    for i = 5, #runs do
      t.ge(runs[i].started_ms, runs[i - 4].ended_ms)
    end
  end, OPTIONS)
end)

t.it("runs tasks although the source of mk.jobs exceeds limits.proposal_bytes", function()
  local c <close> = start({}, { limits = { proposal_bytes = 64 * 1024 } })
  tasks.wait(c, tasks.submit(c, { argv = { "greets" } }), "done")
end)
