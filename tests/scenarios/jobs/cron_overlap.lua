-- The runs of a cron job do not overlap if the job is renamed, or if it runs as a task.
local t = require "moonkeeper.test"
local cron = require "lib.cron"

t.requires "sim"

local ONCE = { seeds = 1, timeout_ms = 900000 }

-- Takes the settings of the jobs by name. By default, a job runs the program "work".
local function deploy(c, by_name, prefix)
  local jobs = {}
  for name, job in pairs(by_name) do
    job.name, job.schedule = name, "@yearly"
    if not job.task and not job.argv then
      job.argv = { "work" }
    end
    table.insert(jobs, job)
  end
  local config = { jobs = jobs, prefix = prefix }
  t.ok(c:deploy("cron", "bundled:cron", { config = config, trial_ms = 200 }))
end

local function start(jobs)
  local c = t.cluster { n = 3 }
  c:program("work", { stop_ms = 3000 })
  c:start()
  deploy(c, jobs)
  return c
end

local function request(c, name)
  cron.request(c, name)
  c:run_for(2000)
end

local function request_with_new_prefix(c)
  deploy(c, { new = {} }, "other")
  c:run_until(function()
    local run = { queue = "other", kind = "new", slot = "2024-01-01T00:00:00Z" }
    return c:propose("mk.jobs", "submit", run)
  end, 5000, "the run is submitted")
end

local function cancel(c, name)
  t.ok(cron.command(c, "cancel", { kind = name }))
end

local function count_starts(c)
  return #c:check_no_overlap { program = "work" }
end

local function read_status(c)
  return t.ok(c:wait_leader():eval "return mk.json.encode(mk.unstable.cluster.status())")
end

t.describe("a renamed job", function()
  t.it("waits for the old run and says so, while other jobs run", function()
    local other = { argv = { "other" } }
    local c <close> = start { old = {}, other = other }
    c:program "other"
    request(c, "old")
    deploy(c, { new = {}, other = other })
    request(c, "new")
    request(c, "other")
    t.eq({ count_starts(c), #c:programs "other" }, { 1, 1 })
    t.match(
      read_status(c),
      "job new is waiting for the run of the removed job old.*cron cancel old"
    )
    cancel(c, "old")
    c:run_for(6000)
    t.eq(count_starts(c), 2)
    t.eq(read_status(c):match "removed job", nil)
  end, ONCE)

  t.it("waits across several deployments, until the old run's lease ends [slow]", function()
    local c <close> = start { a = {} }
    request(c, "a")
    for _, jobs in ipairs { { b = {} }, {}, { c = {} } } do
      deploy(c, jobs)
    end
    request(c, "c")
    c:isolate(c:programs("work")[1].node)
    c:run_for(30000)
    t.eq(count_starts(c), 2)
  end, ONCE)

  t.it("waits for the lease of a run under the previous prefix [slow]", function()
    local c <close> = start { old = { nodes = { "n1" }, lease_ms = 60000 } }
    request(c, "old")
    c:transfer(2)
    c:isolate(1)
    request_with_new_prefix(c)
    c:run_for(65000)
    t.eq(count_starts(c), 2)
  end, ONCE)

  t.it("waits after a rollback, but not for a job that has been added again [slow]", function()
    local c <close> = start { old = {} }
    deploy(c, { new = {} })
    request(c, "new")
    t.ok(c:rollback "cron")
    c:run_for(1000)
    request(c, "old")
    t.eq(count_starts(c), 1)
    deploy(c, { old = {}, new = {} })
    c:run_for(2000)
    t.eq(#c:programs "work", 2)
  end, ONCE)

  t.it("waits although the deployment takes several commands [slow]", function()
    local c <close> = start { old = {} }
    request(c, "old")
    local jobs = {}
    for i = 1, 200 do
      jobs["new" .. i] = {}
    end
    deploy(c, jobs)
    for name in pairs(jobs) do
      t.eq(t.ok(c:query("mk.jobs", "kind", { queue = "cron", kind = name })).waits_for, "old")
    end
  end, ONCE)
end)

t.describe("the task of a job [slow]", function()
  local TASK = { kind = "work" }

  -- The job "old" runs on n1, and its task on another node.
  local function start_task(job, kind)
    job.task, job.nodes = TASK, { "n1" }
    kind.argv, kind.nodes = { "work" }, { "n2", "n3" }
    local c = start { old = job }
    t.ok(
      c:deploy("tasks", "bundled:tasks", { config = { kinds = { work = kind } }, trial_ms = 200 })
    )
    request(c, "old")
    return c
  end

  for _, case in ipairs {
    { name = "is exclusive by default", job = {}, kind = {}, stops = true },
    { name = "need not be exclusive", job = { exclusive = false }, kind = {}, stops = false },
    {
      name = "is exclusive if its kind is",
      job = { exclusive = false },
      kind = { exclusive = true },
      stops = true,
    },
  } do
    t.it(case.name, function()
      local c <close> = start_task(case.job, case.kind)
      c:isolate(c:programs("work")[1].node)
      cron.settle(c, "old", 1)
      t.eq(c:programs("work")[1].ended_ms ~= nil, case.stops)
    end, ONCE)
  end

  t.it("does not start again after a loss of the quorum has interrupted its run", function()
    local c <close> = start_task({ lease_ms = 3000 }, { retries = 1, lease_ms = 3000 })
    c:isolate(1)
    c:isolate(2)
    c:run_until(function()
      return c:programs("work")[1].ended_ms
    end, 10000, "the task has stopped")
    c:heal()
    cron.settle(c, "old", 1)
    c:run_for(8000)
    local task = t.ok(c:query("mk.jobs", "runs", { queue = "tasks" })).runs[1]
    t.eq({ cron.runs(c, "old")[1].state, task.state }, { "interrupted", "canceled" })
    t.eq(count_starts(c), 1)
  end, ONCE)

  t.it("ends before the first run under another prefix", function()
    local c <close> = start_task({}, {})
    c:crash(1)
    request_with_new_prefix(c)
    c:run_for(6000)
    t.eq(count_starts(c), 2)
  end, ONCE)

  for _, case in ipairs {
    { change = "is renamed", name = "new", task = TASK },
    { change = "becomes a program", name = "old" },
    { change = "becomes a program with another name", name = "new" },
  } do
    t.it("ends before the next run if the job " .. case.change, function()
      local c <close> = start_task({}, {})
      deploy(c, { [case.name] = { task = case.task } })
      c:crash(1)
      cron.settle(c, "old", 1)
      request(c, case.name)
      c:run_for(4000)
      t.eq(count_starts(c), 2)
    end, ONCE)
  end

  t.it("does not start if its submission arrives after the end of the run", function()
    local c <close> =
      start { job = { task = TASK, nodes = { "n1" }, lease_ms = 1000, stop_ms = 0 } }
    local config = { kinds = { work = { argv = { "work" } } } }
    t.ok(c:deploy("tasks", "bundled:tasks", { config = config, trial_ms = 0 }))
    t.ok(c:transfer(2))
    c:delay(2, 1, 20, 20)
    cron.request(c, "job")
    c:run_until(function()
      return c:node(2):eval [[return mk.kv.get("cron/delegated/job", { read = "local" })]]
    end, 5000, "the run is about to submit its task")
    local run =
      t.ok(c:node(2):query("mk.jobs", "runs", { queue = "cron" }, { read = "local" })).runs[1]
    c:delay(1, 2, 4500, 4500)
    c:run_for(8000)
    t.eq({ cron.runs(c, "job")[1].state, #c:programs "work" }, { "interrupted", 0 })
    -- The attempt is a fence only from cluster version 8, so the submission also names its run.
    local submit = [[local parent = { queue = "cron", id = %q, token = %d }
      return mk.unstable.queue.on_behalf_of(mk.queue "tasks", parent):submit "work"]]
    local _, err = c:node(2):eval(submit:format(run.id, run.token))
    t.eq(err and err.code, "conflict")
  end, ONCE)

  t.it("continues with the run of a removed job while another job starts", function()
    local c <close> = start_task({}, {})
    local other = { argv = { "other" } }
    c:program "other"
    deploy(c, { old = { task = TASK }, other = other })
    deploy(c, { other = other })
    request(c, "other")
    c:run_for(4000)
    t.eq(#c:programs "other", 1)
    t.eq(c:programs("work")[1].ended_ms, nil)
  end, ONCE)
end)

t.it("the tasks that a handler submits are exclusive by default [slow]", function()
  local config = {
    handlers_dir = "tests/scenarios/scripts",
    jobs = { { name = "job", schedule = "@yearly", handler = "tasks_handlers.submit" } },
  }
  local c <close> = t.cluster { scripts = { "bundled:cron" }, config = config }
  local kinds = {}
  for _, name in ipairs { "work", "other" } do
    c:program(name)
    kinds[name] = { argv = { name }, nodes = { "n2" } }
  end
  c:start()
  t.ok(c:deploy("tasks", "bundled:tasks", { config = { kinds = kinds }, trial_ms = 200 }))
  request(c, "job")
  c:isolate(2)
  c:run_for(20000)
  t.ok(c:programs("work")[1].ended_ms, "the exclusive task has stopped")
  t.eq(c:programs("other")[1].ended_ms, nil)
end, ONCE)
