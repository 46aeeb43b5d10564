-- A run for a past slot neither costs a later slot its run nor clears its failure.
local t = require "moonkeeper.test"
local cron = require "lib.cron"

t.requires "sim"

local OLD_SLOT = "2020-01-01T03:00:00Z"

-- Returns a cluster whose job has its slot, 12:00, in 8 s.
local function start(job, behavior)
  job.name, job.schedule, job.argv = "a", job.schedule or "0 12 * * *", { "a" }
  local c = t.cluster { n = 1, scripts = { "bundled:cron" }, config = { jobs = { job } } }
  c:program("a", behavior)
  c:set_wall(nil, cron.time "2024-01-01 11:59" + 50000)
  c:start()
  c:run_for(2000)
  return c
end

local function request(c, slot)
  t.ok(cron.command(c, "submit", { kind = "a", slot = slot }))
end

-- Returns the severity of the job's problem after some time.
local function severity(c, after_ms)
  c:run_for(after_ms)
  for _, problem in ipairs(t.ok(c:node(1):status()).problems) do
    if problem.subject == "cron/a" then
      return problem.severity
    end
  end
end

-- Runs the job for a slot, and returns the severity of the job's problem afterward.
local function run(c, slot, code)
  c:program("a", { run_ms = 10, code = code })
  request(c, slot)
  return severity(c, 3000)
end

for overlap, outcome in pairs { skip = "ok", queue = "ok", kill = "killed" } do
  t.it("a slot that is due during a backfill runs, with overlap = " .. overlap, function()
    local c <close> = start({ overlap = overlap }, { run_ms = 10000 })
    request(c, OLD_SLOT)
    cron.settle(c, "a", 2)
    t.eq(cron.states(c, "a"), { "03:00 " .. outcome, "12:00 ok" })
  end)
end

t.it("a slot runs even if the leader has not yet seen the preceding backfill [slow]", function()
  for delay_ms = 7980, 7996 do
    local c <close> = start({}, { run_ms = 1000 })
    c:run_for(delay_ms)
    t.ok(cron.command(c, "resume", { kind = "a" })) -- After any change, the leader's copy lags.
    request(c, OLD_SLOT)
    cron.settle(c, "a", 2)
    t.eq(cron.states(c, "a")[2], "12:00 ok")
  end
end, { timeout_ms = cron.HOUR })

t.it("a slot that is due during any other manual run is skipped", function()
  local c <close> = start({}, { run_ms = 10000 })
  cron.request(c, "a")
  cron.settle(c, "a", 2)
  t.eq(cron.states(c, "a"), { "11:59 ok", "12:00 skipped" })
end)

for name, job in pairs {
  ["a failure"] = {},
  ["a failure that has left the history"] = { history = 1 },
  ["an overdue job"] = { overdue_ms = 1000 },
} do
  t.it(("the error for %s ends only when its slot or a later one succeeds"):format(name), function()
    local c <close> = start(job, { run_ms = 10, code = 1 })
    c:run_for(10000)
    t.eq(run(c, OLD_SLOT, 0), "error")
    c:crash(1)
    c:restart(1)
    c:run_for(2000)
    t.eq(run(c, OLD_SLOT, 1), "error")
    t.eq(run(c, OLD_SLOT, 0), "error")
    t.eq(run(c, "2024-01-01T12:00:00Z", 0), nil)
  end)
end

for name, slot in pairs { past = "2021-01-01T03:00:00Z", future = "2030-01-01T03:00:00Z" } do
  t.it(("the failure of a %s slot ends with the next scheduled success"):format(name), function()
    local c <close> = start({}, {})
    t.eq(run(c, slot, 1), "error")
    t.eq(run(c, OLD_SLOT, 0), "error")
    t.eq(severity(c, 5000), nil)
  end)
end

t.describe("the remedy", function()
  -- Returns the slot that the remedy names after some time.
  local function find_slot(c, after_ms)
    c:run_for(after_ms)
    for _, problem in ipairs(t.ok(c:node(1):status()).problems) do
      if problem.subject == "cron/a" then
        t.ok(not problem.remedy:find "cron run a%.", problem.remedy)
        return problem.remedy:match "moonkeeper cron run a %-%-slot (%S+)%. "
      end
    end
    t.fail "the job has no problem"
  end

  t.it("names the failed slot in UTC, also after runs for other slots", function()
    local c <close> = start(
      { schedule = "0 13 * * *", tz = "Europe/Berlin" },
      { code = 1, run_ms = 1 }
    )
    t.eq(find_slot(c, 10000), "2024-01-01T12:00:00Z")
    run(c, OLD_SLOT, 0)
    t.eq(find_slot(c, 0), "2024-01-01T12:00:00Z")
    run(c, "2024-01-01T12:00:00Z", 1)
    t.eq(find_slot(c, 0), "2024-01-01T12:00:00Z")
    t.eq(run(c, "2024-01-01T12:00:00Z", 0), nil)
  end)

  t.it("names a failed run instead of one that awaits a retry [slow]", function()
    local job = { schedule = "* * * * *", retries = 1, retry_ms = 20000 }
    local c <close> = start(job, { code = 1, run_ms = 1 })
    t.eq(find_slot(c, 10000), nil)
    t.eq(find_slot(c, 60000), "2024-01-01T12:00:00Z")
    t.eq(cron.states(c, "a"), { "12:00 failed", "12:01 queued" })
    t.match(c:node(1):status().problems[1].remedy, "once the current run has ended")
  end, { timeout_ms = cron.HOUR })

  t.it("names the latest slot that was due if no run has failed [slow]", function()
    local job = { schedule = "0 12 * * *", missed = "skip", overdue_ms = 1000 }
    local c <close> = start(job, { run_ms = 1 })
    c:stop(1)
    c:set_wall(nil, cron.time "2024-03-05 11:00")
    t.ok(c:restart(1))
    t.eq(find_slot(c, 5000), "2024-03-04T12:00:00Z")
    t.eq(run(c, "2024-03-04T12:00:00Z", 0), nil)
  end)
end)

t.it("a scheduled success counts after a backfill has failed", function()
  local c <close> = start({ overdue_ms = 1000 }, {})
  t.eq(run(c, OLD_SLOT, 1), "warning")
  c:program("a", { run_ms = 10 })
  t.eq(severity(c, 15000), nil)
end)

t.it("a success counts even if the next run evicts it at once", function()
  local c <close> = start({ overdue_ms = 5000, history = 1, overlap = "queue" }, { run_ms = 2000 })
  c:run_for(9980) -- The leader sees this request, and then both results at once.
  cron.request(c, "a")
  c:program("a", { run_ms = 0, code = 1 })
  t.eq(severity(c, 15000), "warning")
end)

t.it("the end of a run does not rewrite the cursor", function()
  local c <close> = start({}, { run_ms = 2000 })
  local function read_version()
    return t.ok(c:query("mk.jobs", "kind", { queue = "cron", kind = "a" })).kind.cursor_version
  end
  c:run_for(9000)
  local version = read_version()
  c:run_for(5000)
  t.eq(run(c, "2024-01-01T12:00:04Z", 0), nil)
  t.eq(cron.states(c, "a"), { "12:00 ok", "12:00 ok" })
  t.eq(read_version(), version)
end)

t.it("a job whose slot was canceled stays overdue after a backfill", function()
  local c <close> = start({ overdue_ms = 1000 }, {})
  c:run_for(10000)
  t.ok(cron.command(c, "cancel", { kind = "a" }))
  t.eq(severity(c, 3000), "error")
  t.eq(run(c, OLD_SLOT, 0), "error")
  t.eq(run(c, "2024-01-01T12:00:00Z", 0), nil)
end)

t.it("a slot that fails after waiting for a backfill makes the job overdue", function()
  local c <close> = start({ overdue_ms = 20000 }, { run_ms = 15000 })
  request(c, OLD_SLOT)
  c:run_for(1000)
  c:program("a", { run_ms = 10, code = 1 })
  t.eq({ severity(c, 20000), severity(c, 15000) }, { "warning", "error" })
end)

t.it("a backfill that evicts the last success does not make the job overdue", function()
  local c <close> = start({ overdue_ms = 1000, history = 1 }, { run_ms = 10 })
  c:run_for(15000)
  t.eq(run(c, OLD_SLOT, 0), nil)
end)

t.it("any other success counts for the slots that passed during its run", function()
  local c <close> = start({ overdue_ms = 20000 }, { run_ms = 15000 })
  cron.request(c, "a")
  t.eq(severity(c, 40000), nil)
end)

t.it("only one slot waits for a backfill", function()
  local c <close> = start({ schedule = "* * * * *", missed = "skip" }, { run_ms = 150000 })
  request(c, OLD_SLOT)
  c:run_for(1000)
  c:program("a", { run_ms = 10 })
  cron.settle(c, "a", 5)
  t.eq(
    cron.states(c, "a"),
    { "03:00 ok", "12:00 ok", "12:01 skipped", "12:02 skipped", "12:03 ok" }
  )
end, { timeout_ms = cron.HOUR })

t.it("only the latest of several slots that are due at once waits for a backfill", function()
  local c <close> = start({ schedule = "* * * * *", window_ms = cron.HOUR }, { run_ms = 20000 })
  request(c, OLD_SLOT)
  c:run_for(1000)
  cron.set_clocks(c, "2024-01-01 12:02")
  cron.settle(c, "a", 4)
  t.eq(cron.states(c, "a"), { "03:00 ok", "12:00 skipped", "12:01 skipped", "12:02 ok" })
end)

t.it("a new job that misses its first slot is overdue, even after a backfill", function()
  local c <close> = start({ missed = "skip", overdue_ms = 1000 }, { run_ms = 10 })
  c:stop(1)
  c:run_for(2 * cron.MINUTE)
  c:restart(1)
  t.eq(severity(c, 10000), "error")
  t.eq(cron.states(c, "a"), { "12:00 missed" })
  t.eq(run(c, OLD_SLOT, 0), "error")
  t.eq(run(c, "2024-01-01T12:00:00Z", 0), nil)
end, { timeout_ms = cron.HOUR })

t.it("a new job is not overdue for the slots that a corrected clock has passed over", function()
  local c <close> = start({ missed = "skip", overdue_ms = 1000 }, { run_ms = 10 })
  cron.set_clocks(c, "2024-01-01 18:00")
  t.eq(severity(c, 20000), nil)
end)

t.it("a backfill that fails and is repeated does not clear a later failure", function()
  local c <close> = start({}, { run_ms = 10, code = 1 })
  c:run_for(10000)
  t.eq({ run(c, OLD_SLOT, 1), run(c, OLD_SLOT, 0) }, { "error", "error" })
end)

t.it("a backfill does not bring back a failure that a cancellation has dismissed", function()
  local c <close> = start({ retries = 1, retry_ms = 2000 }, { run_ms = 10, code = 1 })
  t.eq(severity(c, 15000), "error")
  cron.request(c, "a")
  c:run_for(500)
  t.ok(cron.command(c, "cancel", { kind = "a" }))
  t.eq(severity(c, 3000), nil)
  t.eq(run(c, OLD_SLOT, 0), nil)
end)

t.it("the retries of a backfill do not reduce an error to a warning", function()
  local c <close> = start({ retries = 1, retry_ms = 5000 }, { run_ms = 10, code = 1 })
  c:run_for(20000)
  t.eq({ run(c, OLD_SLOT, 0), run(c, OLD_SLOT, 1) }, { "error", "error" })
end)

t.it("canceling the retry of a backfill dismisses its failure", function()
  local c <close> = start({ retries = 1, retry_ms = 3000 }, {})
  t.eq(run(c, OLD_SLOT, 1), "warning")
  c:program("a", {})
  c:run_for(1000)
  t.ok(cron.command(c, "cancel", { kind = "a" }))
  t.eq(severity(c, 3000), nil)
end)

t.it("a job is not overdue after the clock was set back during a run [slow]", function()
  local c <close> = start({ schedule = "* * * * *" }, { run_ms = 20000 })
  c:run_for(38000)
  cron.set_clocks(c, "2024-01-01 14:00")
  local count = #c:programs "a"
  c:run_until(function()
    return #c:programs "a" > count
  end, 2 * cron.MINUTE, "a run")
  c:run_for(2000)
  cron.set_clocks(c, "2024-01-01 12:02")
  t.eq(severity(c, 8 * cron.MINUTE + 30000), nil)
end, { timeout_ms = cron.HOUR })

t.it("a job that is removed and added again does not keep a failure", function()
  local job = {}
  local c <close> = start(job, { run_ms = 10, code = 1 })
  c:run_for(10000)
  t.eq(run(c, OLD_SLOT, 0), "error")
  for _, only in ipairs { { name = "b", schedule = "@daily", argv = { "a" } }, job } do
    t.ok(c:reload(1, { scripts = { "bundled:cron" }, config = { jobs = { only } } }))
    c:run_for(10000)
  end
  t.eq(severity(c, 0), nil)
end)

t.it("the standing that a follower has saved survives the loss of that node", function()
  local job = { name = "a", schedule = "@yearly", argv = { "a" }, nodes = { "n3" } }
  local c <close> = t.cluster { n = 3, scripts = { "bundled:cron" }, config = { jobs = { job } } }
  c:program("a", { run_ms = 10, code = 1 })
  c:start(1)
  c:start(2)
  c:wait_leader()
  c:start(3)
  cron.request(c, "a")
  t.eq(severity(c, 10000), "error")
  t.eq(run(c, OLD_SLOT, 0), "error")
  t.eq(cron.states(c, "a")[1], "03:00 ok")
  c:crash(3)
  t.eq(severity(c, 10000), "error")
end)

t.it("a job stays overdue after the history has evicted its backfill", function()
  local job = { history = 1, schedule = "* * * * *", overdue_ms = 5 * cron.MINUTE }
  local c <close> = start(job, { run_ms = 10, code = 1 })
  t.eq(severity(c, 6 * cron.MINUTE), "error")
  t.eq(run(c, OLD_SLOT, 0), "error")
  c:program("a", { run_ms = 10, code = 1 })
  t.eq(severity(c, 2 * cron.MINUTE), "error")
end, { timeout_ms = cron.HOUR })

t.it("the metric of the last success counts a backfill for its slot", function()
  local c <close> = start({}, {})
  run(c, OLD_SLOT, 0)
  local series = 'moonkeeper_script_cron_last_success_timestamp_seconds{app="cron",name="a"}'
  t.eq(c:node(1):metrics()[series], cron.time "2020-01-01 03:00" // 1000)
end)
