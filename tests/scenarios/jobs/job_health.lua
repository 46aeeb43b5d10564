-- Work that is due and has not succeeded for too long is an error.
local t = require "moonkeeper.test"
local cron = require "lib.cron"
local tasks = require "lib.tasks"

t.requires "sim"

local function it(name, fn)
  t.it(name .. " [slow]", fn, { seeds = 1, timeout_ms = cron.HOUR })
end

-- Returns the severity of a problem after a delay. All nodes must agree.
local function severity(c, subject, after_ms)
  c:run_for(after_ms)
  local found = {}
  for id = 1, c.n do
    for _, problem in ipairs(t.ok(c:node(id):status()).problems) do
      if problem.subject == subject then
        found[id] = problem.severity
        t.eq(problem.impact == "work", problem.severity == "error", "the alert pages for errors")
      end
    end
    t.eq(found[id], found[1])
  end
  return found[1]
end

t.describe("a cron job", function()
  -- The first slot is due after 10 s.
  local function start(job, behavior)
    job.name, job.schedule, job.argv = "a", job.schedule or "* * * * *", { "a" }
    local c = t.cluster { scripts = { "bundled:cron" }, config = { jobs = { job } } }
    c:program("a", behavior)
    c:set_wall(nil, cron.time "2024-01-01 11:59" + 50000)
    c:start()
    return c
  end

  local FAILS = { run_ms = 10, code = 1 }
  local CASES = {
    { "hangs", {}, {} },
    { "is killed", { overlap = "kill" }, {} },
    { "blocks its queue", { overlap = "queue" }, {} },
    { "is being retried", { retries = 100, retry_ms = 20000 }, FAILS },
  }
  for _, case in ipairs(CASES) do
    it(("that %s is an error after two periods, unless it is paused"):format(case[1]), function()
      local c <close> = start(case[2], case[3])
      t.eq(severity(c, "cron/a", 125000), "warning")
      t.eq(severity(c, "cron/a", 10000), "error")
      t.ok(cron.command(c, "pause", { kind = "a" }))
      t.eq(severity(c, "cron/a", 2000), nil)
      t.ok(cron.command(c, "resume", { kind = "a" }))
      -- The pause has dropped the retry, so that run has failed for good.
      t.eq(severity(c, "cron/a", 2000) == "error", case[3] == FAILS)
    end)
  end

  it("that is nightly and hangs is an error an hour after its next slot", function()
    local c <close> = start({ schedule = "0 12 * * *" }, {})
    c:run_for(20000)
    cron.set_clocks(c, "2024-01-02 11:00")
    c:run_for(20000)
    cron.set_clocks(c, "2024-01-02 12:59")
    t.ne(severity(c, "cron/a", 50000), "error")
    t.eq(severity(c, "cron/a", 15000), "error")
  end)

  for _, offset_ms in ipairs { 40000, cron.HOUR, -cron.HOUR } do
    it(("is punctual for a follower whose clock is off by %d ms"):format(offset_ms), function()
      local c <close> = start({ overdue_ms = 20000 }, { run_ms = 5000 })
      c:skew(c:wait_leader().id % 3 + 1, offset_ms)
      for _ = 1, 20 do
        t.eq(severity(c, "cron/a", 4000), nil)
        t.eq(severity(c, "cron/a/scheduler", 0), nil)
      end
    end)
  end

  it("that succeeds in every second slot is no error", function()
    local c <close> = start({}, { run_ms = 100000 })
    for _ = 1, 30 do
      t.ne(severity(c, "cron/a", 10000), "error")
    end
  end)

  it("that hangs is an error although its last success has a future time", function()
    local c <close> = start({}, { run_ms = 10 })
    c:run_for(5000)
    cron.set_clocks(c, "2024-01-01 20:00")
    c:run_for(20000)
    c:program("a", {})
    cron.set_clocks(c, "2024-01-01 12:10")
    t.eq(severity(c, "cron/a", 200000), "error")
  end)

  it("with overdue_ms is an error after that time, until it succeeds", function()
    local c <close> = start({ overdue_ms = 20000 }, FAILS)
    t.eq({ severity(c, "cron/a", 25000), severity(c, "cron/a", 10000) }, { "warning", "error" })
    t.eq(
      c:node(1):metrics()['moonkeeper_script_cron_failed_attempts_total{app="cron",name="a"}'],
      1
    )
    c:program("a", { run_ms = 10 })
    t.eq(severity(c, "cron/a", 40000), nil)
  end)
end)

t.describe("a kind", function()
  local OVERDUE = "tasks/overdue/tasks/a"

  local function start(kind, behavior, count)
    kind.argv = { "a" }
    local c = t.cluster { scripts = { "bundled:tasks" }, config = { kinds = { a = kind } } }
    c:program("a", behavior or { run_ms = 10, code = 1 })
    c:program("good", { run_ms = 10 })
    c:set_wall(nil, cron.time "2024-01-01 12:00") -- Each node judges by its own clock.
    tasks.start(c)
    tasks.submit_copies(c, count, { kind = "a" })
    return c
  end

  for _, count in ipairs { 1, 10 } do
    it(("whose %d tasks keep failing is an error until one succeeds"):format(count), function()
      local c <close> = start({ retries = 25, retry_ms = 20000, backoff = "constant" }, nil, count)
      t.eq(
        { severity(c, OVERDUE, 27000) or "none", severity(c, OVERDUE, 7000) },
        { "none", "error" }
      )
      local series =
        'moonkeeper_script_tasks_failed_attempts_total{app="tasks",kind="a",queue="tasks"}'
      t.eq(c:node(1):metrics()[series], 2 * count)
      c:program("a", { run_ms = 10 })
      t.eq(severity(c, OVERDUE, 10000), nil)
    end)
  end

  t.it("is exempt during a pause, and is no error once its tasks are purged", function()
    local c <close> = start({}, nil, 2)
    t.eq(severity(c, OVERDUE, 35000), "error")
    t.ok(tasks.command(c, "pause", { kind = "a" }))
    t.eq(severity(c, OVERDUE, 2000), nil)
    t.ok(tasks.command(c, "resume", { kind = "a" }))
    t.eq(severity(c, OVERDUE, 2000), nil)
    tasks.submit_copies(c, 2, { kind = "a" })
    t.eq(severity(c, OVERDUE, 35000), "error")
    t.ok(tasks.command(c, "purge", { kind = "a" }))
    t.eq(severity(c, OVERDUE, 2000), nil)
  end, { seeds = 1, timeout_ms = cron.HOUR })

  it("with one bad task is at most a warning, even if successes are rare", function()
    local c <close> = start({}, nil, 1)
    t.eq(severity(c, OVERDUE, 40000), "error", "the kind has never worked")
    tasks.wait(c, tasks.submit(c, { kind = "a", argv = { "good" } }), "done")
    tasks.submit(c, { kind = "a" })
    t.eq(severity(c, OVERDUE, 40000), nil)
    t.ok(tasks.command(c, "purge", { kind = "a" }))
    tasks.submit(c, { kind = "a", retries = 25 })
    c:run_for(2000)
    tasks.submit(c, { kind = "a", argv = { "good" } })
    t.eq(severity(c, OVERDUE, 90000), "warning")
  end)

  it(
    "with one bad task is a warning during and after its retries, until another task fails",
    function()
      local c <close> = start({ retries = 3, retry_ms = 20000, backoff = "constant" }, nil, 0)
      tasks.wait(c, tasks.submit(c, { kind = "a", argv = { "good" } }), "done")
      tasks.submit(c, { kind = "a" })
      t.eq(severity(c, OVERDUE, 50000), "warning")
      t.eq(severity(c, OVERDUE, 30000), nil)
      t.eq(severity(c, "tasks/failed/tasks/a", 0), "warning")
      tasks.submit(c, { kind = "a" })
      t.eq(severity(c, OVERDUE, 5000), "error")
    end
  )

  it("with overdue_ms is an error if no success follows a failed task", function()
    local c <close> = start({ overdue_ms = 10000 }, nil, 0)
    tasks.wait(c, tasks.submit(c, { kind = "a", argv = { "good" } }), "done")
    tasks.submit(c, { kind = "a" })
    t.eq({ severity(c, OVERDUE, 8000) or "none", severity(c, OVERDUE, 8000) }, { "none", "error" })
  end)

  it("is an error although one attempt hangs, until its failed tasks are purged", function()
    local c <close> = start({}, nil, 5)
    c:program "hangs"
    tasks.submit(c, { kind = "a", argv = { "hangs" } })
    t.eq(severity(c, OVERDUE, 35000), "error")
    t.ok(tasks.command(c, "purge", { kind = "a", state = "failed" }))
    t.eq(severity(c, OVERDUE, 2000), nil)
  end)

  it("of long tasks is no error while some of them fail early", function()
    local c <close> = start({}, nil, 0)
    c:program("long", { run_ms = 60000 })
    tasks.submit(c, { kind = "a", argv = { "long" } })
    c:run_for(61000)
    tasks.submit(c, { kind = "a", argv = { "long" } })
    tasks.submit_copies(c, 5, { kind = "a" })
    t.eq(severity(c, OVERDUE, 50000), nil)
  end)

  it("whose long tasks are retried after a crash is no error", function()
    local c <close> = start({ retries = 1 }, {}, 6)
    c:run_for(1000)
    local id = c:programs("a")[1].node
    c:crash(id)
    c:restart(id)
    t.eq(severity(c, OVERDUE, 70000), nil)
  end)

  for name, count in pairs { waits = 2, hangs = 1 } do
    it(("that %s is an error only with overdue_ms"):format(name), function()
      local c <close> = start({ concurrency = 1 }, {}, count)
      t.eq(severity(c, OVERDUE, 70000), nil)
      local kinds = { a = { argv = { "a" }, concurrency = 1, overdue_ms = 80000 } }
      for id = 1, 3 do
        t.ok(c:reload(id, { scripts = { "bundled:tasks" }, config = { kinds = kinds } }))
      end
      t.eq(
        { severity(c, OVERDUE, 2000) or "none", severity(c, OVERDUE, 14000) },
        { "none", "error" }
      )
    end)
  end
end)
