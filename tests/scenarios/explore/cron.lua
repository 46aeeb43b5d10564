-- A slot is never started more often than the retry limit allows, and is skipped only as the
-- configured policy requires. Each process receives its slot as an argument, so the runs identify
-- every start.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"
local cron = require "lib.cron"
local tasks = require "lib.tasks"

-- Checks that the run records cover consecutive slots and match the processes that were started. An
-- attempt that cannot start has no process, so the tests exclude that fault. Any other can make a
-- program fail.
local function check_runs(c, name, runs, retries, policy)
  local starts, refunded = {}, {} -- refunded: attempts not counted because of a shutdown
  for _, run in ipairs(runs) do
    refunded[run.slot] = 0
    for _, earlier in ipairs(retries > 0 and run.raw.earlier or {}) do
      if earlier.outcome == "interrupted" then
        refunded[run.slot] = refunded[run.slot] + 1
      end
    end
    refunded[run.slot] = math.min(refunded[run.slot], run.attempt - (run.raw.failures or 0))
    t.le(run.raw.failures or 0, retries + 1, run.slot)
  end
  local has_failed = {}
  c:check_at_most_once { program = name }
  for _, run in ipairs(c:check_no_overlap { program = name }) do
    local slot = run.arguments:match "%S+"
    has_failed[slot] = has_failed[slot] or (run.code or 0) ~= 0
    starts[slot] = (starts[slot] or 0) + 1
    t.le(starts[slot], retries + 1 + (refunded[slot] or 0), name .. ": starts of " .. slot)
  end
  for i, run in ipairs(runs) do
    if i > 1 then
      t.eq(run.slot_ms - runs[i - 1].slot_ms, cron.MINUTE, name .. ": no slot is missing")
    end
    t.ok(run.ended_ms, run.slot .. " has finished")
    local started, claimed = starts[run.slot] or 0, run.attempt
    t.le(started, claimed, run.slot)
    local was_stopped = run.state == "interrupted" or run.state == "canceled"
    local may_lack_start = was_stopped or run.raw.lost or run.retry_after
    if not may_lack_start then
      t.eq(started, claimed, run.slot)
    end
    t.ok(
      policy[run.state] or run.state == "failed" and has_failed[run.slot],
      ("%s: %s is %s"):format(name, run.slot, run.state)
    )
  end
end

t.describe("bundled:cron", function()
  t.it("neither repeats nor loses a slot", function(mode)
    local jobs = {
      { name = "once", argv = { "once", "{slot}", "{attempt}" }, missed = "skip" },
      {
        name = "all",
        argv = { "all", "{slot}", "{attempt}" },
        missed = "run_all",
        overlap = "queue",
        retries = 2,
      },
      {
        name = "kill",
        argv = { "kill", "{slot}", "{attempt}" },
        missed = "run_once",
        overlap = "kill",
      },
    }
    for _, job in ipairs(jobs) do
      job.schedule, job.window_ms, job.retry_ms, job.lease_ms = "* * * * *", 5000, 100, 10000
    end
    local c <close> = cron.cluster(mode, jobs, { heartbeat_ms = 300, election_ms = { 1000, 1200 } })
    c:program("once", { run_ms = { 100, 20000 } })
    c:program("all", { run_ms = { 100, 30000 }, code = math.random(0, 1), stop_ms = 300 })
    c:program("kill", { run_ms = { 100, 90000 }, ignores_stop = math.random(2) == 1 })
    for id = 1, 3 do
      c:set_wall(id, cron.time "2024-01-01 12:00" + math.random(-20000, 20000))
    end
    c:start()
    c:explore { for_ms = 3 * cron.MINUTE, runs = 320, exclude = { "start_error" } }
    local runs = {} -- Keep these records, because another slot may start before a later read.
    c:run_until(function()
      c:run_for(1000)
      local active = 0
      for _, job in ipairs(jobs) do
        runs[job.name] = cron.runs(c, job.name)
        for _, run in ipairs(runs[job.name]) do
          active = active + (run.ended_ms and 0 or 1)
        end
      end
      -- A job has no slots until a leader has stored it, which the faults can delay until near the
      -- end.
      return active == 0 and #runs.kill >= 2
    end, 30 * cron.MINUTE, "two slots pass and all runs finish")
    check_runs(
      c,
      "once",
      runs.once,
      0,
      { ok = true, interrupted = true, missed = true, skipped = true }
    )
    check_runs(c, "all", runs.all, 2, { ok = true, interrupted = true })
    local killed = { ok = true, killed = true, interrupted = true, missed = true }
    check_runs(c, "kill", runs.kill, 0, killed)
  end, { modes = { "sim" }, seeds = 3, timeout_ms = 3 * cron.HOUR })

  t.it("obeys placement, drain, pause and cancel", function(mode)
    local jobs = {
      { name = "spread", spread = true, nodes = { "n1", "n2" }, retries = 1 },
      { name = "paused", spread = true, missed = "run_all" },
      { name = "hung", nodes = { "n2", "n3" }, retries = 5, schedule = "1 12 * * *" },
    }
    for _, job in ipairs(jobs) do
      job.schedule, job.argv = job.schedule or "* * * * *", { job.name, "{slot}", "{attempt}" }
      job.retry_ms, job.lease_ms = 100, 10000
    end
    local c <close> = cron.cluster(mode, jobs, {
      heartbeat_ms = 300,
      election_ms = { 1000, 1200 },
      config = { jobs = jobs, max_per_node = 2, finish_ms = 2000 },
    })
    c:program("spread", { run_ms = { 100, 10000 }, code = math.random(0, 1) })
    c:program("paused", { run_ms = { 100, 10000 } })
    c:program("hung", { stop_ms = 300 })
    c:set_wall(nil, cron.time "2024-01-01 12:00" + 50000)
    local slot_ms = c:now_ms() + 10000
    c:start()
    c:wait_leader()
    c:run_for(1000) -- A job has no slots until a leader has stored it.

    local function persist(request, ...)
      while true do
        local reply, err = request(c, ...)
        if reply then
          return reply
        end
        t.ne(err.code, "conflict", err.message)
        c:run_for(100)
      end
    end
    local function is_drained(version)
      local status = c:node(1):status()
      local report = status and status.apps[1] and status.apps[1].drain
      if not report or report.version ~= version then
        return false
      end
      return not table.concat(report.reasons):find "is running"
    end
    -- Versions and fencing tokens are log indexes.
    local function read_paused()
      return persist(c.query, "mk.jobs", "kind", { queue = "cron", kind = "paused" }).kind
    end
    local paused_version, drained_ms
    local operator = mk.task.spawn(function()
      -- The commands are committed while the leader starts the runs of 12:01.
      c:run_for(slot_ms - c:now_ms() + math.random(0, 30))
      persist(cron.command, "pause", { kind = "paused" })
      paused_version = read_paused().cursor_version
      local version = persist(tasks.start_drain, 1).version
      while not is_drained(version) do
        c:run_for(200)
      end
      drained_ms = c:now_ms()
      c:run_for(10000)
      persist(cron.command, "cancel", { id = "hung/2024-01-01T12:01:00Z" })
    end)
    -- A run that has failed on all nodes cannot be canceled.
    c:explore { for_ms = 80000, runs = 160, exclude = { "start_error", "drain", "dependency_down" } }
    operator:join()
    c:run_for(30000)
    persist(cron.command, "resume", { kind = "paused" })
    local resumed_version = read_paused().ended_pause.version
    local runs = {}
    c:run_until(function()
      c:run_for(1000)
      for _, job in ipairs(jobs) do
        runs[job.name] = cron.runs(c, job.name)
        if not runs[job.name][#runs[job.name]].ended_ms then
          return false
        end
      end
      return runs.paused[#runs.paused].state == "ok"
    end, 10 * cron.MINUTE, "all runs finish")

    local late = { ok = true, interrupted = true, skipped = true, missed = true }
    check_runs(c, "paused", runs.paused, 0, late)
    check_runs(c, "spread", runs.spread, 1, late)
    check_runs(c, "hung", runs.hung, 5, { canceled = true })
    for _, run in ipairs(c:programs()) do
      t.ok(run.node ~= 1 or run.name ~= "hung" and run.started_ms < drained_ms, "a start on n1")
      t.ok(run.node ~= 3 or run.name ~= "spread", "a start on n3")
      local claim = tonumber(run.env.MOONKEEPER_FENCE)
      t.ok(
        run.name ~= "paused" or claim < paused_version or claim > resumed_version,
        "a claim while paused"
      )
    end
  end, { modes = { "sim" }, seeds = 2, timeout_ms = 3 * cron.HOUR })

  t.it(
    "completes a run with one retry despite any fault of one node, such as a broken host",
    function(mode)
      local jobs = { { name = "a", schedule = "@hourly", retries = 1, lease_ms = 10000 } }
      local c <close> =
        cron.cluster(mode, jobs, { heartbeat_ms = 300, election_ms = { 1000, 1200 } })
      c:program("job", { run_ms = 500 })
      c:set_wall(nil, cron.time "2024-01-01 11:59" + 55000)
      c:start()
      c:run_until(function()
        return (cron.state(c, "a") or {}).next_ms
      end, 4000, "the job is scheduled")
      c:explore { for_ms = 10000, max_faults = 1, runs = 96, exclude = { "dependency_down" } }
      cron.settle(c, "a", 1, 2 * cron.MINUTE)
      t.eq(cron.states(c, "a"), { "12:00 ok" })
    end,
    { modes = { "sim" }, timeout_ms = cron.HOUR }
  )

  t.it(
    "reports an error if a job with retries left does not succeed, whatever the reason",
    function(mode)
      local jobs = {
        { name = "a", schedule = "* * * * *", retries = 1000, retry_ms = 5000, lease_ms = 10000 },
      }
      local c <close> =
        cron.cluster(mode, jobs, { heartbeat_ms = 1000, election_ms = { 3000, 4000 } })
      c:program("job", { run_ms = 500 })
      c:start()
      local function count_successes()
        local count = 0
        for _, run in ipairs(c:programs "job") do
          count = count + (run.code == 0 and 1 or 0)
        end
        return count
      end
      c:monitor {
        working = count_successes,
        max_unreported_ms = 190000,
        clear_ms = 130000,
        poll_ms = 1000,
      }
      c:explore {
        for_ms = 70000,
        max_faults = 1,
        runs = 16,
        faults = { "dependency_down", "host_hang" },
      }
    end,
    { modes = { "sim" }, timeout_ms = cron.HOUR }
  )
end)
