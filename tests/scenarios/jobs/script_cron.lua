-- Guarantees of the bundled cron script. See explore/cron.lua for tests under faults.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"
local cron = require "lib.cron"

local MINUTE, HOUR, DAY = cron.MINUTE, cron.HOUR, cron.DAY
local SIM = { "sim" }

t.describe("cron", function()
  t.it("runs each slot once, on the leader [slow]", function(mode)
    local c <close> = cron.cluster(mode, { { name = "a", schedule = "*/10 * * * *" } })
    c:program("job", { run_ms = 1000 })
    cron.set_clocks(c, "2024-01-01 12:05")
    c:start()
    c:run_for(HOUR)
    t.eq(
      cron.states(c, "a"),
      { "12:10 ok", "12:20 ok", "12:30 ok", "12:40 ok", "12:50 ok", "13:00 ok" }
    )
    local run, leader = cron.runs(c, "a")[1], c:wait_leader()
    t.eq(
      { run.slot, run.node, run.code, run.attempt },
      { "2024-01-01T12:10:00Z", "n" .. leader.id, 0, 1 }
    )
    t.eq(#c:programs "job", 6)
    t.eq(cron.state(c, "a").next_ms, run.slot_ms + HOUR)
    cron.check_starts(c, 0)
  end, { modes = SIM, timeout_ms = DAY })

  t.it("keeps the slots of an interval through elections and reloads [slow]", function(mode)
    local job = { name = "a", schedule = "@every 50m", tz = "Asia/Kathmandu" }
    local c <close> = cron.cluster(mode, { job })
    c:program("job", { run_ms = 1000 })
    cron.set_clocks(c, "2024-01-01 12:05") -- 45 minutes after a multiple of the interval
    c:start()
    for _ = 1, 4 do
      c:run_for(35 * MINUTE)
      t.ok(c:transfer())
      t.ok(c:reload(c:wait_leader(10 * MINUTE), { force = true }))
    end
    t.eq(cron.states(c, "a"), { "12:10 ok", "13:00 ok", "13:50 ok" })
  end, { modes = SIM, timeout_ms = DAY })

  t.it("can be loaded from its source file, including its modules [slow]", function(mode)
    local c <close> = cron.cluster(
      mode,
      { { name = "a", schedule = "*/10 * * * *" } },
      { scripts = { "scripts/cron.lua" } }
    )
    c:program("job", { run_ms = 1000 })
    cron.set_clocks(c, "2024-01-01 12:05")
    c:start()
    c:run_for(10 * MINUTE)
    t.eq(cron.states(c, "a"), { "12:10 ok" })
  end, { modes = SIM, timeout_ms = DAY })

  t.it("runs each manual request once, including after a failover [slow]", function(mode)
    local c <close> = cron.cluster(mode, { { name = "a", schedule = "@yearly" } })
    c:program("job", { run_ms = 1000 })
    c:start()
    local old = c:wait_leader(10 * MINUTE)
    c:run_for(MINUTE)
    cron.request(c, "a")
    cron.settle(c, "a", 1)
    c:crash(old.id)
    c:wait_leader(10 * MINUTE)
    cron.request(c, "a")
    cron.settle(c, "a", 2)
    c:run_for(10 * MINUTE)
    t.eq(#c:programs "job", 2)
    t.match(cron.runs(c, "a")[1].slot, "Z%+%x+$")
  end, { modes = SIM, seeds = 3, timeout_ms = DAY })

  t.it("records a run for a manual request that overlaps another", function(mode)
    local c <close> = cron.cluster(mode, { { name = "a", schedule = "@yearly" } })
    c:program("job", { run_ms = 5 * MINUTE })
    c:start()
    c:wait_leader(10 * MINUTE)
    for _ = 1, 2 do
      cron.request(c, "a")
    end
    c:run_for(MINUTE)
    local found = cron.runs(c, "a")
    t.eq(
      { #found, found[1].state, found[2].state, #c:programs "job" },
      { 2, "running", "skipped", 1 }
    )
    t.lt(found[2].ended_ms - found[1].started_ms, 1000)
  end, { modes = SIM, timeout_ms = DAY })

  t.it("substitutes known placeholders in argv", function(mode)
    local argv = { "sh", "{job}-{slot}", "{other}" }
    local c <close> = cron.cluster(mode, { { name = "a", schedule = "0 * * * *", argv = argv } })
    c:program("sh", { run_ms = 10 })
    cron.set_clocks(c, "2024-01-01 12:50")
    c:start()
    c:run_for(20 * MINUTE)
    t.eq(c:programs("sh")[1].arguments, "a-2024-01-01T13:00:00Z {other}")
  end, { modes = SIM, timeout_ms = DAY })

  t.it("passes only the time as the slot of a manual run [slow]", function()
    local TIME = "2023-03-27T01:30:00Z"
    local function build_args(slot)
      local nested = { ("%s..%s"):format(slot, slot), "${slot}", "{job}", 1, false, mk.array {} }
      return { day = slot, ["{slot}"] = { nested } }
    end
    local jobs = {
      { name = "program", argv = { "job", "{slot}" }, cleanup = { "undo", "{slot}" } },
      { name = "handler", handler = "tasks_handlers.slot" },
      { name = "task", task = { kind = "load", args = build_args "{slot}" } },
    }
    for _, job in ipairs(jobs) do
      job.schedule = "@yearly"
    end
    local config = { jobs = jobs, handlers_dir = "tests/scenarios/scripts" }
    local c <close> = t.cluster {
      n = 1,
      scripts = {
        { script = "bundled:cron", config = config },
        { script = "bundled:tasks", config = { kinds = { load = { argv = { "load" } } } } },
      },
    }
    for _, name in ipairs { "job", "undo", "load" } do
      c:program(name, { run_ms = 10 })
    end
    c:start()
    c:run_for(2000)
    local function run(name, slot)
      local id = t.ok(cron.command(c, "submit", { kind = name, slot = slot })).id
      t.match(id, "Z%+%x+$")
      c:run_for(1000)
      return id
    end

    local id = run("program", TIME)
    local program = c:programs("job")[1]
    t.eq({ program.arguments, c:programs("undo")[1].arguments }, { TIME, TIME })
    t.eq({ program.env.CRON_SLOT, program.env.CRON_RUN_ID }, { TIME, id })
    id = run("handler", TIME)
    t.eq(cron.runs(c, "handler")[1].result, { slot = TIME, id = id })
    for i, slot in ipairs { TIME, "2023-03-28T01:30:00Z" } do
      run("task", slot)
      local encoded = c:programs("load")[i].env.TASK_ARGS
      t.eq(mk.json.decode(encoded), build_args(slot))
      t.match(encoded, "false,%[%]")
    end
  end, { modes = SIM })

  t.it(
    "deletes the record of a finished run immediately when the history is full [slow]",
    function(mode)
      local jobs = { { name = "a", schedule = "* * * * *", history = 1, overlap = "queue" } }
      local c <close> = cron.cluster(mode, jobs)
      c:program("job", { run_ms = 1.5 * MINUTE })
      cron.set_clocks(c, "2024-01-01 12:00")
      c:start()
      c:run_for(20 * MINUTE)
      t.ge(#c:programs "job", 10)
      t.eq(#c:events { name = "error" }, 0)
      t.le(#cron.runs(c, "a"), 3)
    end,
    { modes = SIM, timeout_ms = DAY }
  )

  t.it("trims the history to the configured length [slow]", function(mode)
    local c <close> = cron.cluster(mode, { { name = "a", schedule = "* * * * *", history = 5 } })
    c:program("job", { run_ms = 1000 })
    cron.set_clocks(c, "2024-01-01 12:00")
    c:start()
    c:run_for(31.5 * MINUTE)
    local runs, state = cron.runs(c, "a"), cron.state(c, "a")
    t.eq({ #runs, runs[5].slot }, { 5, "2024-01-01T12:31:00Z" })
    t.eq(state.counts.ok, #c:programs "job")
  end, { modes = SIM, timeout_ms = DAY })
end)

t.describe("cron, when the previous run is still active,", function()
  local function overlapping(mode, overlap, minutes)
    local c = cron.cluster(mode, { { name = "a", schedule = "* * * * *", overlap = overlap } })
    c:program("job", { run_ms = 2.5 * MINUTE })
    cron.set_clocks(c, "2024-01-01 11:58")
    c:start()
    c:wait_leader(10 * MINUTE)
    cron.settle(c, "a", 0)
    c:run_for(
      cron.time "2024-01-01 12:00" + minutes * MINUTE - c:wait_leader():eval "mk.time.wall_ms()"
    )
    return c
  end

  t.it("skips the slot [slow]", function(mode)
    local c <close> = overlapping(mode, "skip", 6)
    local states = table.concat(cron.states(c, "a"), ", ")
    t.match(states, "12:%d%d ok, 12:%d%d skipped, 12:%d%d skipped, 12:%d%d running")
  end, { modes = SIM, timeout_ms = DAY })

  t.it("queues the slot [slow]", function(mode)
    local c <close> = overlapping(mode, "queue", 10)
    local last = 0
    for _, run in ipairs(c:programs "job") do
      t.ge(run.started_ms, last)
      last = run.ended_ms or last
    end
    local states = table.concat(cron.states(c, "a"), ", ")
    t.match(states, "ok, 12:%d%d ok, 12:%d%d running, 12:%d%d queued, 12:%d%d queued")
  end, { modes = SIM, timeout_ms = DAY })

  t.it("kills the previous run [slow]", function(mode)
    local c <close> = overlapping(mode, "kill", 4.5)
    local states = table.concat(cron.states(c, "a"), ", ")
    t.match(states, "killed, 12:%d%d killed, 12:%d%d running$")
    t.eq(c:programs("job")[1].signal, "TERM")
  end, { modes = SIM, timeout_ms = DAY })
end)

t.describe("cron, after a period without a leader,", function()
  -- All nodes are down from 12:05 to 15:05.
  local function cluster_after_outage(mode, job)
    job.name, job.schedule = "a", "0,30 * * * *"
    local c = cron.cluster(mode, { job })
    c:program("job", { run_ms = 1000 })
    cron.set_clocks(c, "2024-01-01 11:55")
    c:start()
    c:run_for(10 * MINUTE)
    for id = 1, 3 do
      c:crash(id)
    end
    c:run_for(3 * HOUR)
    c:start()
    c:run_for(10 * MINUTE)
    return c
  end

  t.it("runs only the latest missed slot by default [slow]", function(mode)
    local c <close> = cluster_after_outage(mode, {})
    t.eq(cron.states(c, "a"), {
      "12:00 ok",
      "12:30 missed",
      "13:00 missed",
      "13:30 missed",
      "14:00 missed",
      "14:30 missed",
      "15:00 ok",
    })
    t.eq(#c:programs "job", 2)
  end, { modes = SIM, seeds = 3, timeout_ms = DAY })

  t.it("runs all missed slots in order if the `missed` policy is run_all [slow]", function(mode)
    local c <close> = cluster_after_outage(mode, { missed = "run_all" })
    t.eq(
      cron.states(c, "a"),
      { "12:00 ok", "12:30 ok", "13:00 ok", "13:30 ok", "14:00 ok", "14:30 ok", "15:00 ok" }
    )
    t.eq(#c:check_no_overlap { program = "job" }, 7)
  end, { modes = SIM, seeds = 3, timeout_ms = DAY })

  t.it("ignores missed slots if the `missed` policy is skip [slow]", function(mode)
    local c <close> = cluster_after_outage(mode, { missed = "skip" })
    t.eq(cron.states(c, "a")[7], "15:00 missed")
    t.eq(#c:programs "job", 1)
  end, { modes = SIM, timeout_ms = DAY })

  t.it("runs missed slots that are within window_ms [slow]", function(mode)
    local c <close> = cluster_after_outage(mode, { missed = "skip", window_ms = 70 * MINUTE })
    t.eq(cron.states(c, "a"), {
      "12:00 ok",
      "12:30 missed",
      "13:00 missed",
      "13:30 missed",
      "14:00 ok",
      "14:30 ok",
      "15:00 ok",
    })
  end, { modes = SIM, timeout_ms = DAY })

  t.it("runs a slot that came due during an election [slow]", function(mode)
    local c <close> = cron.cluster(
      mode,
      { { name = "a", schedule = "* * * * *", missed = "skip" } },
      { heartbeat_ms = 1000, election_ms = { 3000, 6000 } }
    )
    c:program("job", { run_ms = 1000 })
    cron.set_clocks(c, "2024-01-01 12:00")
    c:start()
    c:run_for(10 * MINUTE)
    local leader = c:wait_leader()
    c:run_for(cron.time "2024-01-01 12:13" - 50 - leader:eval "mk.time.wall_ms()")
    c:crash(leader.id, { host = true }) -- just before the slot
    c:run_for(MINUTE)
    for _, run in ipairs(cron.runs(c, "a")) do
      t.eq(run.state, "ok", run.slot)
    end
  end, { modes = SIM, seeds = 2, timeout_ms = DAY })
end)

t.describe("cron, when a run fails,", function()
  t.it("retries the configured number of times [slow]", function(mode)
    local c <close> =
      cron.cluster(mode, { { name = "a", schedule = "0 * * * *", retries = 2, retry_ms = 5000 } })
    c:program("job", { run_ms = 1000, code = 3 })
    cron.set_clocks(c, "2024-01-01 11:50")
    c:start()
    c:run_for(20 * MINUTE)
    local run = cron.runs(c, "a")[1]
    t.eq({ run.state, run.code, run.attempt }, { "failed", 3, 3 })
    local runs = c:programs "job"
    t.eq(#runs, 3)
    t.ge(runs[2].started_ms, runs[1].ended_ms + 5000)
    cron.check_starts(c, 2)
  end, { modes = SIM, timeout_ms = DAY })

  t.it("stops a process that exceeds timeout_ms [slow]", function(mode)
    local c <close> =
      cron.cluster(mode, { { name = "a", schedule = "0 * * * *", timeout_ms = 30000 } })
    c:program("job")
    cron.set_clocks(c, "2024-01-01 11:50")
    c:start()
    c:run_for(20 * MINUTE)
    t.eq({ cron.runs(c, "a")[1].state, cron.runs(c, "a")[1].signal }, { "timeout", "TERM" })
  end, { modes = SIM, timeout_ms = DAY })

  t.it("records why the program could not be started [slow]", function(mode)
    local c <close> = cron.cluster(mode, { { name = "a", schedule = "0 * * * *" } })
    cron.set_clocks(c, "2024-01-01 11:50")
    c:start()
    c:run_for(20 * MINUTE)
    t.eq(cron.runs(c, "a")[1].state, "failed")
    t.match(cron.runs(c, "a")[1].err, "no such program")
  end, { modes = SIM, timeout_ms = DAY })

  t.it("records the error raised for invalid arguments [slow]", function(mode)
    local c <close> =
      cron.cluster(mode, { { name = "a", schedule = "0 * * * *", argv = { "job", "a\0b" } } })
    cron.set_clocks(c, "2024-01-01 11:50")
    c:allow_errors "without NUL bytes"
    c:start()
    c:run_for(20 * MINUTE)
    t.eq(cron.runs(c, "a")[1].state, "failed")
    t.match(cron.runs(c, "a")[1].err, "a string without NUL bytes")
  end, { modes = SIM, timeout_ms = DAY })

  -- job_faults.lua covers the other ways to lose a node.
  t.it(
    "marks the run as interrupted when its node is suspended beyond its lease [slow]",
    function(mode)
      local c <close> = cron.cluster(mode, {
        { name = "once", schedule = "0 * * * *" },
        { name = "again", schedule = "1 * * * *", argv = { "again", "{slot}" }, retries = 1 },
      })
      c:program("job", { run_ms = 5 * MINUTE })
      c:program("again", { run_ms = 5 * MINUTE })
      cron.set_clocks(c, "2024-01-01 11:50")
      c:start()
      c:run_until(function()
        return #c:programs "again" == 1
      end, HOUR)
      c:pause(c:programs("again")[1].node)
      c:run_for(20 * MINUTE)
      local run = cron.runs(c, "once")[1]
      t.eq({ run.state, run.attempt }, { "interrupted", 1 })
      t.eq(#c:programs "job", 1)
      run = cron.runs(c, "again")[1]
      t.eq({ run.state, run.attempt, run.retry_after }, { "ok", 2, "interrupted" })
      t.ne(c:programs("again")[2].node, c:programs("again")[1].node)
      t.ge(#c:check_no_overlap { program = "again" }, 2)
      c:resume(c:programs("again")[1].node)
    end,
    { modes = SIM, seeds = 3, timeout_ms = DAY }
  )
end)

t.it("cron counts attempts interrupted by the loss of their lease [slow]", function(mode)
  local c <close> = t.cluster {
    n = 3,
    mode = mode,
    scripts = { "bundled:cron" },
    config = { jobs = { { name = "j", schedule = "0 * * * *", argv = { "job" }, retries = 1 } } },
  }
  c:program("job", {}) -- runs until stopped
  c:set_wall(nil, cron.time "2024-01-01 11:59" + 55000)
  c:start()
  c:run_for(8000)
  for _ = 1, 3 do
    local runs = c:programs "job"
    c:isolate(runs[#runs].node)
    c:run_for(16000)
    c:connect(runs[#runs].node)
    c:run_for(5000)
  end
  t.eq(#c:programs "job", 2)
end, { modes = SIM, seeds = 5, timeout_ms = 120000 })

t.it(
  "cron counts no attempt ended by a shutdown, and reruns only jobs with retries [slow]",
  function(mode)
    local c <close> = cron.cluster(mode, {
      { name = "once", schedule = "0 * * * *" },
      { name = "again", schedule = "0 * * * *", argv = { "again", "{slot}" }, retries = 1 },
    })
    c:program("job", { run_ms = 5 * MINUTE })
    c:program("again", { run_ms = 5 * MINUTE })
    cron.set_clocks(c, "2024-01-01 11:50")
    c:start()
    for runs = 1, 4 do
      c:run_until(function()
        return #c:programs "again" == runs
      end, HOUR)
      c:run_for(MINUTE)
      if runs < 4 then
        local node = c:programs("again")[runs].node
        c:stop(node)
        c:restart(node)
      end
    end
    c:run_for(10 * MINUTE)
    local run = cron.runs(c, "again")[1]
    t.eq({ run.state, run.attempt, run.raw.failures }, { "ok", 4, nil })
    t.eq({ cron.runs(c, "once")[1].state, #c:programs "job" }, { "interrupted", 1 })
  end,
  { modes = SIM, seeds = 3, timeout_ms = DAY }
)

t.it("cron interrupts active runs on a forced reload and then resumes [slow]", function(mode)
  local job = { name = "a", schedule = "0,10 * * * *", retries = 1 }
  local c <close> = cron.cluster(mode, { job })
  c:program("job", { run_ms = 3 * MINUTE })
  cron.set_clocks(c, "2024-01-01 11:50")
  c:start()
  local leader = c:run_until(function()
    return #c:programs "job" == 1 and c:leader()
  end, HOUR)
  c:run_for(MINUTE)
  t.ok(c:reload(leader.id, { force = true }))
  c:run_for(20 * MINUTE)
  t.eq(cron.states(c, "a"), { "12:00 ok", "12:10 ok" })
  t.eq({ cron.runs(c, "a")[1].attempt, cron.runs(c, "a")[1].retry_after }, { 2, "interrupted" })
  local runs = c:programs "job"
  t.eq({ #runs, runs[1].signal }, { 3, "TERM" })
  t.ge(runs[2].started_ms, runs[1].ended_ms)
end, { modes = SIM, timeout_ms = DAY })

t.describe("cron, when the leader cannot claim a slot,", function()
  -- The 12:00 run fails and is due for a retry after 20 s. The leader is isolated 5 s before the
  -- retry, so its lease is still valid but its claim cannot commit.
  local function isolate_before_claim(mode)
    local c = cron.cluster(
      mode,
      { { name = "a", schedule = "0 * * * *", retries = 1, retry_ms = 20000 } },
      { heartbeat_ms = 2000 }
    )
    c:program("job", { run_ms = 1000, code = 1 })
    cron.set_clocks(c, "2024-01-01 11:50")
    c:start()
    local leader = c:run_until(function()
      return #c:programs "job" == 1 and c:leader()
    end, HOUR)
    c:program("job", { run_ms = 2 * MINUTE })
    c:run_for(16000)
    c:isolate(leader.id)
    return c, leader
  end

  t.it("the next leader claims it without duplicating an attempt [slow]", function(mode)
    local c <close>, old = isolate_before_claim(mode)
    c:run_for(10 * MINUTE)
    local runs = cron.check_starts(c, 1) and c:programs "job"
    t.eq(#runs, 2)
    t.ne(runs[2].node, old.id)
    c:connect(old.id)
    c:run_for(MINUTE)
    t.eq({ cron.runs(c, "a")[1].state, cron.runs(c, "a")[1].node }, { "ok", "n" .. runs[2].node })
  end, { modes = SIM, seeds = 2, timeout_ms = DAY })

  t.it("the claim completes when the partition heals [slow]", function(mode)
    local c <close>, leader = isolate_before_claim(mode)
    c:run_for(12000)
    c:connect(leader.id)
    c:run_for(10 * MINUTE)
    t.eq(c:wait_leader(), leader)
    local run = cron.runs(c, "a")[1]
    t.eq({ run.state, run.attempt, run.retry_after }, { "ok", 2, "failed" })
    t.eq(#c:programs "job", 2)
  end, { modes = SIM, seeds = 2, timeout_ms = DAY })
end)

t.describe("cron and clocks", function()
  t.it("no slot is started twice by leaders whose clocks are an hour apart [slow]", function(mode)
    local c <close> = cron.cluster(
      mode,
      { { name = "a", schedule = "*/10 * * * *", missed = "run_all", overlap = "queue" } }
    )
    c:program("job", { run_ms = 1000 })
    cron.set_clocks(c, "2024-01-01 12:05")
    c:set_wall(2, cron.time "2024-01-01 13:05")
    c:set_wall(3, cron.time "2024-01-01 11:05")
    c:start()
    for _ = 1, 8 do
      c:run_for(14 * MINUTE)
      c:transfer(c:wait_leader(10 * MINUTE).id % 3 + 1)
    end
    c:run_for(HOUR)
    cron.check_starts(c, 0)
    local runs = cron.runs(c, "a")
    for i = 2, #runs do
      t.eq(runs[i].slot_ms - runs[i - 1].slot_ms, 10 * MINUTE)
    end
    t.eq(#runs, #c:programs "job")
    t.ge(#runs, 10)
  end, { modes = SIM, seeds = 2, timeout_ms = DAY })

  t.it("a missed slot keeps its record if a leader crashes while it rewinds [slow]", function(mode)
    local c <close> =
      cron.cluster(mode, { { name = "a", schedule = "0 * * * *", missed = "skip" } })
    c:program("job", { run_ms = 1000 })
    cron.set_clocks(c, "2024-01-01 11:30")
    c:start()
    local leader = c:wait_leader(10 * MINUTE)
    c:run_for(40 * MINUTE)
    cron.set_clocks(c, "2024-01-01 13:30")
    cron.settle(c, "a", 2)
    local crash = c:inject {
      fault = "crash",
      kind = "write",
      call = "mk.jobs.advance",
      point = "effect",
      for_ms = 5 * MINUTE,
    }
    -- The leader follows its own clock only if the other two disagree with each other.
    c:set_wall(leader.id % 3 + 1, cron.time "2024-01-01 13:40")
    c:run_for(MINUTE)
    c:set_wall(leader.id, cron.time "2024-01-01 12:40")
    crash:wait(5 * MINUTE)
    t.eq(cron.states(c, "a"), { "12:00 ok", "13:00 missed" })
  end, { modes = SIM, timeout_ms = DAY })

  t.it(
    "a retry waits no longer than retry_ms on a new leader whose clock is behind [slow]",
    function(mode)
      local c <close> = cron.cluster(
        mode,
        { { name = "a", schedule = "0 * * * *", retries = 1, retry_ms = 5 * MINUTE } }
      )
      c:program("job", { run_ms = 1000, code = 1 })
      cron.set_clocks(c, "2024-01-01 11:50")
      c:start()
      local leader = c:wait_leader(10 * MINUTE)
      c:run_until(function()
        return #c:programs "job" == 1
      end, 20 * MINUTE, "the first attempt")
      c:run_for(10000)
      for id = 1, 3 do
        if id ~= leader.id then
          c:set_wall(id, cron.time "2024-01-01 11:00")
        end
      end
      c:crash(leader.id)
      c:wait_leader(10 * MINUTE)
      c:run_for(6 * MINUTE)
      t.eq(#c:programs "job", 2)
    end,
    { modes = SIM, seeds = 2, timeout_ms = DAY }
  )

  t.it("stepping the clock forward and back neither repeats nor loses a slot [slow]", function(mode)
    local c <close> = cron.cluster(
      mode,
      { { name = "a", schedule = "*/10 * * * *", missed = "run_all", overlap = "queue" } }
    )
    c:program("job", { run_ms = 1000 })
    cron.set_clocks(c, "2024-01-01 12:05")
    c:start()
    c:run_for(20 * MINUTE)
    cron.set_clocks(c, "2024-01-01 13:01")
    c:run_for(MINUTE)
    t.eq(#c:programs "job", 6) -- 12:10 ... 13:00
    cron.set_clocks(c, "2024-01-01 12:01")
    c:run_for(58 * MINUTE) -- to 12:59
    t.eq(#c:programs "job", 6)
    c:run_for(32 * MINUTE)
    t.eq(#c:programs "job", 9) -- 13:10, 13:20, 13:30
    cron.check_starts(c, 0)
  end, { modes = SIM, seeds = 3, timeout_ms = DAY })

  t.it(
    "a slot that ran while the clock was ahead is not repeated once it is trimmed [slow]",
    function(mode)
      local c <close> = cron.cluster(mode, { { name = "a", schedule = "* * * * *", history = 1 } })
      c:program("job", { run_ms = 1000 })
      cron.set_clocks(c, "2024-01-01 12:00")
      c:start()
      c:run_for(5 * MINUTE)
      cron.set_clocks(c, "2024-01-01 12:30")
      c:run_for(5 * MINUTE)
      cron.set_clocks(c, "2024-01-01 12:10")
      c:run_for(40 * MINUTE)
      cron.check_starts(c, 0)
      t.ge(#c:programs "job", 43) -- Slots skipped by the clock jump still run when they are due.
    end,
    { modes = SIM, seeds = 3, timeout_ms = DAY }
  )

  t.it(
    "after many clock changes, no slot has run twice and the job record is bounded [long]",
    function(mode)
      local c <close> = cron.cluster(
        mode,
        { { name = "a", schedule = "* * * * *", history = 1 } },
        { n = 1 }
      )
      c:program("job", { run_ms = 1000 })
      cron.set_clocks(c, "2023-12-31 23:55")
      c:start()
      c:run_for(3 * MINUTE)
      for i = 60, 0, -1 do
        c:set_wall(nil, cron.time "2024-01-01 00:00" + i * 7 * MINUTE)
        c:run_for(3 * MINUTE)
      end
      t.eq(#cron.state(c, "a").processed, 50)
      c:run_for(8 * HOUR)
      cron.check_starts(c, 0)
    end,
    { modes = SIM, timeout_ms = DAY }
  )

  for _, wrong in ipairs { "2036-01-01 00:00", "2024-01-01 15:00", "1970-01-02 00:00" } do
    for _, minutes in ipairs { 0.5, 20 } do
      t.it(
        ("jobs resume promptly after the clock showed %s for %g minutes %s"):format(
          wrong,
          minutes,
          minutes < 1 and "[slow]" or "[long]"
        ),
        function(mode)
          local c <close> = cron.cluster(mode, { { name = "a", schedule = "* * * * *" } })
          c:program("job", { run_ms = 1000 })
          cron.set_clocks(c, "2024-01-01 12:00")
          c:start()
          c:run_for(10 * MINUTE)
          local leader, now_ms = c:wait_leader(10 * MINUTE), c:now_ms()
          local wall_ms = leader:eval "mk.time.wall_ms()"
          c:set_wall(nil, cron.time(wrong))
          c:run_for(minutes * MINUTE)
          c:set_wall(nil, wall_ms + c:now_ms() - now_ms // 1)
          c:run_for(MINUTE)
          local before = #c:programs "job"
          c:run_for(8 * MINUTE)
          t.ge(#c:programs "job" - before, 7)
          c:transfer(leader.id % 3 + 1)
          c:run_for(8 * MINUTE)
          t.ge(#c:programs "job" - before, 15)
          cron.check_starts(c, 0)
        end,
        { modes = SIM, seeds = 2, timeout_ms = DAY }
      )
    end
  end

  t.it(
    "jobs keep running and no slot is repeated when leaders' clocks are years apart [long]",
    function(mode)
      local c <close> = cron.cluster(mode, { { name = "a", schedule = "* * * * *" } })
      c:program("job", { run_ms = 1000 })
      cron.set_clocks(c, "2024-01-01 12:00")
      c:start()
      c:run_for(5 * MINUTE)
      local first = c:wait_leader(10 * MINUTE).id
      for i = 1, 2 do
        c:set_wall((first + i - 1) % 3 + 1, cron.time("2024-01-01 12:00") + i * 5 * 365 * DAY)
      end
      for _ = 1, 6 do
        local before = #c:programs "job"
        c:run_for(10 * MINUTE)
        t.ge(#c:programs "job" - before, 8)
        c:transfer(c:wait_leader(10 * MINUTE).id % 3 + 1)
      end
      cron.check_starts(c, 0)
    end,
    { modes = SIM, seeds = 3, timeout_ms = DAY }
  )

  -- Each history happens to a daily job that is deployed at 12:05, five minutes after its slot.
  local histories = {
    ["is set back for a while"] = function(c)
      cron.set_clocks(c, "2024-01-03 11:55")
      c:run_for(10 * MINUTE)
    end,
    ["is set back by days"] = function(c)
      cron.set_clocks(c, "2024-01-01 11:55")
    end,
    ["is set back by years and corrected"] = function(c, follower)
      cron.set_clocks(c, "1970-01-01 13:00")
      c:run_for(MINUTE)
      t.ok(c:transfer(follower))
      c:run_for(MINUTE)
      cron.set_clocks(c, "2024-01-03 12:10")
    end,
    ["of the next leader is behind"] = function(c, follower)
      c:set_wall(follower, cron.time "2024-01-03 11:55")
      c:set_wall(follower % 3 + 1, cron.time "2024-01-03 11:55") -- Otherwise, it would hand over.
      t.ok(c:transfer(follower))
    end,
  }
  for name, change_clock in pairs(histories) do
    t.it(
      "a slot from before the deployment does not run if the clock " .. name .. " [slow]",
      function(mode)
        local c <close> = cron.cluster(mode, { { name = "a", schedule = "0 12 * * *" } })
        c:program("job", { run_ms = 1000 })
        cron.set_clocks(c, "2024-01-03 12:05")
        c:start()
        c:run_for(MINUTE)
        change_clock(c, c:wait_leader().id % 3 + 1)
        c:run_for(10 * MINUTE)
        t.eq(
          { cron.runs(c, "a"), cron.state(c, "a").next_ms },
          { {}, cron.time "2024-01-04 12:00" }
        )
      end,
      { modes = SIM, timeout_ms = DAY }
    )
  end

  for _, wrong in ipairs { "1970-01-01 13:00", "2024-01-03 09:00" } do
    t.it(
      "a job that is deployed while the clock shows " .. wrong .. " does not catch up [slow]",
      function(mode)
        for _, is_transferred in ipairs { false, true } do
          local c <close> = cron.cluster(mode, { { name = "a", schedule = "0,20 12 * * *" } })
          c:program("job", { run_ms = 1000 })
          cron.set_clocks(c, wrong)
          c:start()
          c:run_for(MINUTE)
          local follower = c:wait_leader().id % 3 + 1
          c:set_wall(is_transferred and follower or nil, cron.time "2024-01-03 12:05")
          if is_transferred then
            c:set_wall(follower % 3 + 1, cron.time "2024-01-03 12:05") -- It needs a majority.
            t.ok(c:transfer(follower))
          end
          c:run_for(20 * MINUTE)
          t.eq({ cron.states(c, "a"), cron.state(c, "a").counts }, { { "12:20 ok" }, { ok = 1 } })
        end
      end,
      { modes = SIM, timeout_ms = DAY }
    )
  end

  t.it("an outage right after the deployment is not mistaken for a clock error", function(mode)
    local c <close> = cron.cluster(mode, { { name = "a", schedule = "0 12 * * *" } })
    c:program("job", { run_ms = 1000 })
    cron.set_clocks(c, "2024-01-03 11:30")
    c:start()
    c:run_for(1000)
    for id = 1, 3 do
      c:crash(id)
    end
    c:run_for(HOUR)
    c:start()
    c:run_for(5 * MINUTE)
    t.eq(cron.states(c, "a"), { "12:00 ok" })
  end, { modes = SIM, timeout_ms = DAY })

  t.it("a daily job runs once on each daylight saving transition [slow]", function(mode)
    local jobs = {
      { name = "a", schedule = "30 2 * * *", tz = "Europe/Berlin" },
      { name = "b", schedule = "30 * * * *", tz = "Europe/Berlin" },
    }
    for _, job in ipairs(jobs) do
      job.argv = { "job", "{slot}", "{attempt}" }
    end
    local nights = { ["2024-03-30 23:50"] = { "01:00 ok" }, ["2024-10-26 22:50"] = { "00:30 ok" } }
    for began, states in pairs(nights) do
      local c <close> = cron.cluster(mode, jobs, { n = 1 })
      c:program("job", { run_ms = 1000 })
      cron.set_clocks(c, began)
      c:start()
      c:run_for(4 * HOUR)
      t.eq(cron.states(c, "a"), states)
      t.eq(#cron.runs(c, "b"), 4) -- An hourly job runs once per elapsed hour.
    end
  end, { modes = SIM, timeout_ms = DAY })
end)

t.describe("cron configuration", function()
  local function failure(mode, jobs)
    local c <close> =
      t.cluster { n = 1, mode = mode, scripts = { "bundled:cron" }, config = { jobs = jobs } }
    c:allow_errors "config"
    c:start()
    local node = c:wait_leader()
    c:run_for(300)
    t.ok(c:propose("kv", "set", { key = "a", value = 1 })) -- The node keeps running.
    local app = t.ok(node:status()).apps[1]
    return app.state == "failed" and app.error
  end

  t.it(
    "an invalid setting produces an error with its path and the expected value [slow]",
    function(mode)
      local good = { name = "a", schedule = "@daily", argv = { "x" } }
      t.eq(failure(mode, { good }), false)
      t.match(
        failure(mode, { good, { name = "b", schedul = "@daily", argv = { "x" } } }),
        "config: unknown key 'jobs%[2%]%.schedul'; did you mean 'schedule'%?"
      )
      t.match(
        failure(mode, { { name = "a", schedule = "0 0 31 2 *", argv = { "x" } } }),
        "config: jobs%[1%]%."
          .. "schedule: cron expression '0 0 31 2 %*': day of month: '31' never occurs in month '2'"
      )
      t.match(
        failure(mode, { { name = "a", schedule = "@daily" } }),
        "config: jobs%[1%]: a job must have exactly one of argv, handler and task"
      )
      t.match(
        failure(mode, { { name = "a", schedule = "@daily", argv = {} } }),
        "config: jobs%[1%]%.argv must have at least 1"
      )
      t.match(
        failure(mode, { { name = "a", schedule = "@daily", argv = { "x" }, overlap = "skp" } }),
        "config: jobs%[1%]%.overlap must be one of skip, queue, kill, got skp"
      )
      t.match(
        failure(mode, { { name = "a", schedule = "@daily", argv = { "x" }, tz = "Europe/Berln" } }),
        "config: jobs%[1%]%.tz: "
      )
      t.match(
        failure(
          mode,
          { { name = "a", schedule = "@daily", argv = { "x" }, env = { ["A=B"] = "x" } } }
        ),
        "config: jobs%[1%]%.env: invalid variable name 'A=B'"
      )
      t.match(
        failure(mode, { good, good }),
        "config: jobs%[2%]%.name must be unique, but jobs%[1%]%.name is also 'a'"
      )
      t.match(
        failure(mode, { { name = "a b", schedule = "@daily", argv = { "x" } } }),
        "config: jobs%[1%]%.name: name must contain only letters"
      )
    end,
    { modes = SIM, timeout_ms = DAY }
  )
end)
