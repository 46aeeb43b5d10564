-- Availability, reconfiguration and monitoring of cron, worker, tasks and backup, with the default
-- timeouts.
local t = require "moonkeeper.test"
local cron = require "lib.cron"
local singleton = require "lib.singleton"
local tasks = require "lib.tasks"

t.requires "sim" -- for c:program()

local POLL_MS = 500 -- Frequent status requests would dominate the run time.
local OPTIONS = { seeds = 2, timeout_ms = 600000 }

local function start(script, config, programs)
  local c = t.cluster {
    n = 3,
    scripts = { "bundled:" .. script },
    config = config,
    limits = { segment_bytes = 65536 },
  } -- A full disk is detected when a new log segment is created.
  for name, behavior in pairs(programs) do
    c:program(name, behavior)
  end
  c:start()
  c:wait_leader()
  return c
end

local function reload(c, id, script, config)
  return t.ok(c:reload(id, { scripts = { "bundled:" .. script }, config = config }))[1].outcome
end

local function transfer(c)
  t.ok(c:transfer(c:wait_leader().id % 3 + 1))
end

-- Triggers an election and two leadership transfers.
local function disturb(c, id)
  for _ = 1, 2 do
    c:pause(id)
    c:run_for(3000)
    c:resume(id)
    c:run_for(2000)
    transfer(c)
  end
end

local function find_problem(c, id, subject)
  for _, problem in ipairs(t.ok(c:node(id):status()).problems) do
    if problem.subject == subject then
      return problem
    end
  end
end

local function wait_problem(c, id, subject, pattern)
  return c:run_until(function()
    c:run_for(POLL_MS)
    local problem = find_problem(c, id, subject)
    return problem and problem.cause:find(pattern) and problem
  end, 120000, ("n%d reports '%s'"):format(id, pattern))
end

local function wait_resolved(c, id, subject)
  c:run_until(function()
    c:run_for(POLL_MS)
    return not find_problem(c, id, subject)
  end, 60000, subject .. " is resolved")
end

local function metric(c, id, series)
  return c:node(id):metrics()["moonkeeper_script_" .. series]
end

-- Stops all apps on the leader and returns the ID of a follower.
local function unload_leader(c)
  local id = c:wait_leader().id
  t.ok(
    c:reload(
      id,
      { scripts = { { script = "tests/scenarios/scripts/listeners.lua", name = "other" } } }
    )
  )
  return id % 3 + 1
end

-- Each function prevents a node from appending to its log. The node stays connected.
local disk_faults = {
  hung = function(c, id)
    c:disk(id, "stall", { ms = 600000 })
  end,
  full = function(c, id)
    c:disk(id, "full")
    c:run_until(function()
      c:propose("kv", "set", { key = "filler", value = ("x"):rep(30000) }, { timeout_ms = 100 })
      c:run_for(100)
      for _, problem in ipairs(c:node(id):status().problems) do
        if problem.code == "disk_full" then
          return true
        end
      end
    end, 10000, "a full disk")
  end,
}

t.describe("a cron run", function()
  local function job(name, options)
    options = options or {}
    options.name, options.schedule, options.argv = name, "@yearly", { name }
    return options
  end

  local request = cron.request

  local outcomes = { skip = { "ok", "skipped" }, queue = { "ok", "ok" }, kill = { "killed", "ok" } }
  for overlap, expected in pairs(outcomes) do
    t.it(
      "survives pauses and transfers, and the next leader applies overlap = " .. overlap,
      function()
        local c <close> = start(
          "cron",
          { jobs = { job("a", { overlap = overlap }) } },
          { a = { run_ms = 20000, stop_ms = 500 } }
        )
        request(c, "a")
        local node = singleton.wait_for(c, "a").node
        disturb(c, node)
        if c:wait_leader().id == node then
          transfer(c)
        end
        request(c, "a")
        cron.settle(c, "a", 2)
        local runs = cron.runs(c, "a")
        t.eq({ runs[1].state, runs[2].state }, expected)
        t.eq(#c:check_no_overlap { program = "a" }, overlap == "skip" and 1 or 2)
      end,
      OPTIONS
    )
  end

  t.it("is not lost if it starts during a leadership transfer [slow]", function()
    local c <close> = start("cron", { jobs = { job "a" } }, { a = { run_ms = 100 } })
    c:run_for(500) -- A transfer requires that the target has connected.
    for i = 1, 20 do
      request(c, "a")
      c:run_for(i - 1)
      transfer(c)
      cron.settle(c, "a", i)
    end
    t.eq({ cron.state(c, "a").counts, #c:programs "a" }, { { ok = 20 }, 20 })
  end, OPTIONS)

  local reasons = { crash = "crashed", stop = "was shut down", isolate = "was unreachable" }
  for fault, reason in pairs(reasons) do
    t.it("records the reason for an interruption: " .. fault, function()
      local c <close> = start(
        "cron",
        { jobs = { job "a" } },
        { a = { stdout = "step 1\n", stop_ms = 3000 } }
      )
      request(c, "a")
      local node = singleton.wait_for(c, "a").node
      c:run_for(500)
      c[fault](c, node)
      c:run_for(fault == "isolate" and 25000 or 4000)
      t.eq(cron.runs(c, "a")[1].state, "interrupted")
      c:connect(node)
      c:run_until(function()
        return cron.runs(c, "a")[1].reason:find(reason)
      end, 20000, reason)
      t.eq(cron.runs(c, "a")[1].output, fault == "stop" and "step 1\n" or nil)
      t.eq(cron.state(c, "a").counts, { interrupted = 1 })
    end, OPTIONS)
  end

  t.it("does not block the job after a quorum loss causes it to lose its lease [slow]", function()
    local c <close> = start("cron", { jobs = { job "a" } }, { a = { run_ms = 60000 } })
    request(c, "a")
    singleton.wait_for(c, "a")
    c:partition({ 1 }, { 2 }, { 3 })
    c:run_for(25000)
    c:heal()
    c:run_until(function()
      c:run_for(POLL_MS)
      return c:leader() and cron.runs(c, "a")[1].state == "interrupted"
    end, 20000, "the result")
    request(c, "a")
    c:run_for(3000) -- This wait is much shorter than the new leader's extension of the lease.
    t.eq(#c:check_no_overlap { program = "a" }, 2)
  end, OPTIONS)

  t.it("that cannot start is reported when later runs are skipped [slow]", function()
    local c <close> = start(
      "cron",
      { max_per_node = 1, jobs = { job "a", job "b" } },
      { a = { run_ms = 100 }, b = { run_ms = 8000 } }
    )
    request(c, "b")
    request(c, "a")
    request(c, "a")
    wait_problem(c, 1, "cron/a", "job a is behind schedule because its next run is waiting")
    wait_resolved(c, 1, "cron/a")
  end, OPTIONS)

  for name, fail_disk in pairs(disk_faults) do
    t.it(
      ("finishes and does not block the job when its node has a %s disk [slow]"):format(name),
      function()
        local c <close> = start(
          "cron",
          { jobs = { job("a", { overlap = "queue" }) } },
          { a = { run_ms = 20000 } }
        )
        request(c, "a")
        request(c, "a")
        local node = singleton.wait_for(c, "a").node
        fail_disk(c, node)
        c:run_for(45000)
        t.eq(#c:check_no_overlap { program = "a" }, 2)
        t.eq(cron.state(c, "a").counts, { ok = 2 })
      end,
      OPTIONS
    )
  end

  for _, overlap in ipairs { "skip", "queue" } do
    t.it("that delays later runs is reported with overlap = " .. overlap, function()
      local c <close> = start(
        "cron",
        { jobs = { job("a", { overlap = overlap }) } },
        { a = { run_ms = 10000 } }
      )
      request(c, "a")
      c:run_for(2000)
      t.eq(find_problem(c, 1, "cron/a"), nil)
      request(c, "a")
      t.eq(wait_problem(c, 1, "cron/a", "job a is behind schedule").severity, "warning")
      wait_resolved(c, 1, "cron/a")
    end, OPTIONS)
  end

  t.it("finishes while jobs are added, changed and removed [slow]", function()
    local c <close> = start(
      "cron",
      { jobs = { job "a" } },
      { a = { run_ms = 10000 }, b = { run_ms = 10 } }
    )
    request(c, "a")
    local node = singleton.wait_for(c, "a").node
    t.eq(reload(c, node, "cron", { jobs = { job("b", { tz = "Nowhere" }) } }), "failed")
    for _, jobs in ipairs {
      { job "a", job "b" },
      { job("a", { history = 5 }), job "b" },
      { job "b" },
    } do
      for id = 1, 3 do
        t.eq(reload(c, id, "cron", { jobs = jobs }), "reconfigured")
      end
      request(c, "b")
      c:run_for(1000)
    end
    t.eq(metric(c, node, 'cron_running{app="cron",name="a"}'), 1, "the run of a removed job")
    transfer(c)
    cron.settle(c, "a", 1)
    c:run_for(1000)
    local state = cron.state(c, "a")
    t.eq(
      { state.counts, state.history, state.removed, #c:programs "b" },
      { { ok = 1 }, 5, true, 3 }
    )
    t.eq(metric(c, node, 'cron_running{app="cron",name="a"}'), nil)
  end, OPTIONS)

  t.it("that fails is reported by every node until the job succeeds [slow]", function()
    local c <close> = start(
      "cron",
      { jobs = { job "a" } },
      { a = { run_ms = 2000, code = 3, stderr = ("x"):rep(2000) .. "no space\n" } }
    )
    request(c, "a")
    cron.settle(c, "a", 1)
    t.eq(cron.runs(c, "a")[1].output, "..." .. ("x"):rep(1015) .. "no space\n")
    local old = c:wait_leader().id
    c:crash(old)
    c:restart(old)
    for id = 1, 3 do
      local problem = wait_problem(c, id, "cron/a", "job a .* exited with code 3")
      t.eq(problem.severity, "error")
      t.match(problem.remedy, "moonkeeper apps rollback cron$")
      t.eq(metric(c, id, 'cron_runs_total{app="cron",name="a",outcome="failed"}'), 1)
      t.ge(metric(c, id, 'cron_last_duration_seconds{app="cron",name="a"}'), 1.5)
    end
    c:program("a", { run_ms = 10 })
    request(c, "a")
    wait_resolved(c, old, "cron/a")
    t.gt(metric(c, old, 'cron_last_success_timestamp_seconds{app="cron",name="a"}'), 0)
  end, OPTIONS)

  t.it("that fails triggers one notification, and the job's recovery triggers another", function()
    local c <close> = t.cluster {
      n = 3,
      scripts = {
        { script = "bundled:cron", config = { jobs = { job "a" } } },
        {
          script = "bundled:notify",
          config = { argv = { "page" }, events = { "health_change" }, resolve_ms = 0 },
        },
      },
    }
    c:program("page", { run_ms = 10 })
    c:start()
    c:run_for(5000)
    local before = #c:programs "page"
    for i, code in ipairs { 1, 0, 1 } do
      c:program("a", { run_ms = 10, code = code })
      request(c, "a")
      c:run_for(5000)
      transfer(c)
      t.eq(#c:programs "page", before + i)
    end
  end, OPTIONS)

  t.it("is reported as unscheduled if the leader's settings lack it [slow]", function()
    local c <close> = start("cron", { jobs = {} }, {})
    local follower = c:wait_leader().id % 3 + 1
    reload(c, follower, "cron", { jobs = { job "a" } })
    wait_problem(c, follower, "cron/a", "job a is not being scheduled")
  end, { seeds = 1 })

  t.it("is reported as unscheduled if the leader is not running cron [slow]", function()
    local jobs = { { name = "a", schedule = "* * * * *", argv = { "a" } } }
    local c <close> = start("cron", { jobs = jobs }, { a = { run_ms = 10 } })
    c:run_for(1000)
    local follower = unload_leader(c)
    wait_problem(c, follower, "cron/a/scheduler", "job a is not being scheduled")
    t.ok(c:transfer(follower))
    wait_resolved(c, follower, "cron/a/scheduler")
  end, OPTIONS)
end)

t.describe("a worker", function()
  local PROBLEM = "worker/singleton/worker/a"

  local function worker(name, argument)
    return { name = name, argv = { name, argument } }
  end

  t.it("survives pauses and leadership transfers, and moves if its node fails [slow]", function()
    local c <close> = start("worker", { workers = { worker "a" } }, { a = { stop_ms = 100 } })
    local node = singleton.wait_for(c, "a").node
    disturb(c, node)
    t.eq({ #c:programs "a", c:programs("a")[1].ended_ms }, { 1 })
    for _, fault in ipairs { "crash", "stop", "isolate" } do
      local failed_ms = c:now_ms()
      c[fault](c, node)
      local run = singleton.wait_for(c, "a", node)
      if fault ~= "isolate" then
        t.lt(run.started_ms - failed_ms, 3000)
        c:restart(node)
        c:run_for(3000)
      end
      node = run.node
    end
    t.eq(#c:check_no_overlap { program = "a" }, 4)
  end, OPTIONS)

  for name, fail_disk in pairs(disk_faults) do
    t.it(("keeps running with a %s disk and moves when it exits [slow]"):format(name), function()
      local c <close> = start("worker", { workers = { worker "a" } }, { a = { run_ms = 30000 } })
      local node = singleton.wait_for(c, "a").node
      fail_disk(c, node)
      c:run_for(40000)
      local runs = c:check_no_overlap { program = "a" }
      t.eq({ #runs, runs[1].code }, { 2, 0 })
      t.ne(runs[2].node, node)
      c:run_for(6000)
      t.eq(
        find_problem(c, node, PROBLEM),
        nil,
        "no problem is reported from the node's outdated record"
      )
    end, OPTIONS)
  end

  t.it(
    "is reconfigured node by node without overlapping runs or restarts of other workers [slow]",
    function()
      local function config(changed)
        return { workers = { worker "a", worker "b", changed } }
      end
      local c <close> =
        start("worker", config(worker "w"), { a = {}, b = {}, w = { stop_ms = 500 } })
      for version = 1, 3 do
        for i = 1, 3 do
          local changed = worker("w", tostring(version))
          t.eq(reload(c, (i + version) % 3 + 1, "worker", config(changed)), "reconfigured")
          c:run_for(1500)
        end
        t.eq(singleton.wait_for(c, "w").arguments, tostring(version))
      end
      for id = 1, 3 do
        reload(c, id, "worker", config())
      end
      c:run_for(1000)
      for _, run in ipairs(c:check_no_overlap { program = "w" }) do
        t.ok(run.ended_ms)
      end
      t.eq({ #c:programs "a", #c:programs "b" }, { 1, 1 })
    end,
    OPTIONS
  )

  t.it("is reported by a node that has lost it in a partition [slow]", function()
    local c <close> = start("worker", { workers = { worker "a" } }, { a = {} })
    local node, running =
      singleton.wait_for(c, "a").node, 'singleton_running{app="worker",name="worker/a"}'
    c:run_until(function()
      return metric(c, node, running) == 1
    end, 10000, "the metric")
    c:isolate(node)
    t.match(wait_problem(c, node, PROBLEM, "may not be running").remedy, "has a quorum")
    t.eq(metric(c, node, running), 0)
    c:connect(node)
    wait_resolved(c, node, PROBLEM)
  end, OPTIONS)

  t.it("is reported as waiting for its old lease to expire after a host crash [slow]", function()
    local c <close> = start("worker", { workers = { worker "a" } }, { a = {} })
    local node = singleton.wait_for(c, "a").node
    c:run_for(2000)
    c:crash(node, { host = true })
    c:restart(node)
    c:run_for(100)
    t.match(wait_problem(c, node, PROBLEM, "has not expired").remedy, "^Wait until")
    wait_resolved(c, node, PROBLEM)
  end, OPTIONS)
end)

t.describe("a task", function()
  local config = { kinds = { a = { argv = { "a" } } } }

  local function submit(c, task)
    tasks.wait_workers(c)
    task.kind = "a"
    local id = tasks.submit(c, task)
    return function()
      return tasks.get(c, id)
    end
  end

  t.it("survives node pauses and leadership transfers [slow]", function()
    local c <close> = start("tasks", config, { a = { run_ms = 40000 } })
    local task = submit(c, { exclusive = true })
    local node = singleton.wait_for(c, "a").node
    for _ = 1, 3 do
      disturb(c, node)
    end
    c:run_for(15000)
    t.eq({ task().state, #c:programs "a" }, { "done", 1 })
  end, OPTIONS)

  t.it(
    "is moved off a node with a hung disk, and the node receives tasks again after recovery [slow]",
    function()
      local c <close> = start("tasks", config, { a = { run_ms = 100 } })
      c:run_for(2000)
      t.ok(c:transfer(1))
      c:disk(3, "stall", { ms = 20000 })
      local all = { submit(c, {}), submit(c, {}), submit(c, { nodes = { "n3" } }) }
      c:run_for(12000)
      t.eq({ all[1]().state, all[2]().state, all[3]().state }, { "done", "done", "queued" })
      c:run_for(12000)
      t.eq({ all[3]().state, #c:programs "a" }, { "done", 3 })
    end,
    OPTIONS
  )

  t.it("that fails or cannot be assigned is reported [slow]", function()
    local c <close> =
      start("tasks", config, { a = { run_ms = 10, code = 2, stdout = ("x"):rep(5000) .. "end" } })
    local task = submit(c, {})
    wait_problem(c, 1, "tasks/failed/tasks/a", "exited with code 2")
    t.match(task().output, "^%.%.%.x+end$")
    c:program("a", { run_ms = 10 })
    t.ok(tasks.command(c, "retry", { id = task().id }))
    c:run_for(1000)
    wait_resolved(c, 1, "tasks/failed/tasks/a")
    t.gt(metric(c, 1, 'tasks_last_success_timestamp_seconds{app="tasks",kind="a"}'), 0)
    c:stop(3)
    submit(c, { nodes = { "n3" } })
    wait_problem(c, 1, "tasks/stranded/tasks/a", "1 task of kind a in the queue")
    unload_leader(c)
    -- The leader has no role in running tasks.
    tasks.wait(c, tasks.submit(c, { kind = "a" }), "done")
  end, OPTIONS)
end)

t.it("a backup that is overdue or has failed is reported by followers", function()
  local c <close> = start(
    "backup",
    { directory = "/backups", schedule = "* * * * *" },
    { sh = { run_ms = 10, code = 1, stderr = "no space" } }
  )
  local follower = unload_leader(c)
  wait_problem(c, follower, "backup/backup", "is not taking backups")
  t.ok(c:transfer(follower))
  wait_problem(c, follower % 3 + 1, "backup/backup", "moonkeeper apps logs backup")
  t.eq(metric(c, follower % 3 + 1, 'backup_failed_total{app="backup"}'), 1)
end, OPTIONS)
