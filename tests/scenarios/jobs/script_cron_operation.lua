-- Placement, operator commands, maintenance and scale of the bundled cron script, with the default
-- timeouts.
local process_slots = require "lib.process_slots"
local t = require "moonkeeper.test"
local mk = require "moonkeeper"
local cron = require "lib.cron"

t.requires "sim"

local MINUTE = cron.MINUTE
local OPTIONS = { timeout_ms = cron.HOUR }
-- a value of handlers_dir, because a change of that setting restarts the app
local RESTART = "unused"

-- Returns a job that runs the program of the same name, by default only on request.
local function job(name, options)
  options = options or {}
  options.name, options.schedule = name, options.schedule or "@yearly"
  options.argv = options.argv or { name, "{slot}", "{attempt}" }
  return options
end

-- Starts a cluster at 11:59:50 and returns it with the IDs of the leader and two followers.
local function start(config, programs, n)
  local c = t.cluster { n = n or 3, scripts = { "bundled:cron" }, config = config }
  for name, behavior in pairs(programs) do
    c:program(name, behavior)
  end
  c:set_wall(nil, cron.time "2024-01-01 11:59" + 50000)
  c:start()
  local leader = c:wait_leader().id
  c:run_for(500)
  return c, leader, leader % c.n + 1, (leader + 1) % c.n + 1
end

local function reload(c, id, config)
  return c:reload(id, { scripts = { "bundled:cron" }, config = config })
end

local function reconfigure(c, config)
  for id = 1, c.n do
    t.ok(reload(c, id, config))
  end
  c:run_for(1000)
end

local function request(c, name)
  cron.request(c, name)
  c:run_for(500)
end

local function control(c, name, record)
  record.user = "ann"
  t.ok(c:propose("kv", "set", { key = "mk.control/" .. name, value = record }))
  c:run_for(500)
end

local function command(c, name, args)
  t.ok(cron.command(c, name, args))
  c:run_for(500)
end

local function pause(c, name)
  command(c, "pause", { kind = name })
end
local function resume(c, name)
  command(c, "resume", { kind = name })
end
local function cancel(c, name)
  command(c, "cancel", { id = cron.runs(c, name)[1].raw.id })
end
local function label(c, id, ...)
  control(c, ("node/n%d/labels"):format(id), { labels = { ... } })
end
local function drain(c, id)
  control(c, ("node/n%d/drain"):format(id), { state = "draining" })
end
local function drain_reasons(c, id)
  return c:node(id):status().apps[1].drain.reasons
end

local function nodes_of(c, program)
  local nodes = {}
  for i, run in ipairs(c:programs(program)) do
    nodes[i] = run.node
  end
  return nodes
end

-- Returns the problems of the cron app by key, after a delay.
local function problems(c, id, after_ms)
  c:run_for(after_ms or 1000)
  local found = {}
  for _, problem in ipairs(t.ok(c:node(id):status()).problems) do
    local key = problem.subject:match "^cron/(.*)"
    if key then
      found[key] = problem
    end
  end
  return found
end

t.describe("placement", function()
  t.it("prefers the leader, and otherwise uses a node with the job's labels [slow]", function()
    local c <close>, leader, follower = start(
      { jobs = { job("a", { labels = { "db" } }) } },
      { a = { run_ms = 100 } }
    )
    label(c, follower, "db")
    request(c, "a")
    label(c, leader, "db")
    request(c, "a")
    request(c, "a")
    t.eq(nodes_of(c, "a"), { follower, leader, leader })
    t.eq({ cron.runs(c, "a")[1].node, cron.state(c, "a").labels }, { "n" .. follower, { "db" } })
    c:check_token_order { program = "a" }
  end, OPTIONS)

  t.it(
    "spreads runs over the eligible nodes of a large cluster, by load and then in turn [long]",
    function()
      local nodes = { "n3", "n14", "n25", "n32" }
      local c <close> = start(
        { jobs = { job("long", { nodes = { "n3" } }), job("a", { spread = true, nodes = nodes }) } },
        { long = {}, a = { run_ms = 100 } },
        32
      )
      drain(c, 25)
      request(c, "long")
      for _ = 1, 4 do
        request(c, "a")
      end
      local used = nodes_of(c, "a")
      t.eq({ used[1] + used[2], used[3], used[4] }, { 14 + 32, used[1], used[2] })
      t.eq(drain_reasons(c, 25), {})
    end,
    OPTIONS
  )

  t.it("reports a job without an eligible node, and starts its run when there is one", function()
    local c <close>, leader, follower = start(
      { jobs = { job("a", { labels = { "db" } }) } },
      { a = { run_ms = 100 } }
    )
    local problem = problems(c, leader, 7000)["a/placement"]
    t.eq(
      { problem.severity, problem.cause:match "no member matches" },
      { "warning", "no member matches" }
    )
    c:stop(follower)
    label(c, follower, "db")
    t.eq(problems(c, leader, 7000)["a/placement"].severity, "warning")
    request(c, "a")
    t.eq(
      { problems(c, leader)["a/placement"].severity, cron.runs(c, "a")[1].attempt },
      { "error", 0 }
    )
    c:start(follower)
    t.eq({ problems(c, leader, 4000), nodes_of(c, "a") }, { {}, { follower } })
  end, OPTIONS)

  t.it("does not wait for a node beyond the window of a job that forbids late runs", function()
    local function hourly(name, missed)
      return job(
        name,
        { schedule = "@hourly", labels = { "db" }, window_ms = 5000, missed = missed }
      )
    end
    local c <close> = start(
      { jobs = { hourly("a", "skip"), hourly("b", "run_once") } },
      { a = { run_ms = 100 }, b = { run_ms = 100 } },
      1
    )
    c:run_for(12000)
    t.eq(cron.states(c, "a"), { "12:00 queued" })
    c:run_for(5000)
    label(c, 1, "db")
    t.eq({ cron.states(c, "a"), cron.states(c, "b") }, { { "12:00 missed" }, { "12:00 ok" } })
  end, OPTIONS)

  t.it("does not count the wait for an earlier run toward the window [slow]", function()
    local c <close> = start({
      jobs = {
        job("a", { schedule = "* * * * *", missed = "skip", overlap = "queue", window_ms = 5000 }),
      },
    }, { a = { run_ms = 80000 } }, 1)
    c:run_for(88000)
    drain(c, 1)
    c:run_for(3000)
    control(c, "node/n1/drain", {})
    t.eq(cron.states(c, "a"), { "12:00 ok", "12:01 running" })
  end, OPTIONS)

  t.it("passes over nodes that refuse a run, and reports it if all do [slow]", function()
    local c <close>, leader, first, second = start(
      { jobs = { job("a", { labels = { "db" } }) } },
      { a = { run_ms = 100 } }
    )
    for _, id in ipairs { first, second } do
      label(c, id, "db")
      t.ok(reload(c, id, { jobs = { job "other" } }))
    end
    request(c, "a")
    t.match(problems(c, leader, 7000)["a/placement"].cause, "none of its nodes accepts the run")
    t.ok(reload(c, first, { jobs = { job("a", { labels = { "other" } }) } }))
    c:run_for(2000)
    t.ok(reload(c, second, { jobs = { job "a" } }))
    t.eq({ problems(c, leader, 3000), cron.runs(c, "a")[1].attempt }, { {}, 1 })
    request(c, "a")
    t.eq(nodes_of(c, "a"), { second, second })
  end, OPTIONS)

  t.it(
    "undoes the claim of an attempt that its node cannot start, and tries another node [slow]",
    function()
      local c <close>, _, follower, other = start(
        { jobs = { job("a", { labels = { "db" } }) } },
        { a = { run_ms = 100 }, hog = {} }
      )
      label(c, follower, "db")
      process_slots.use_up(c, follower)
      request(c, "a")
      t.eq({ cron.runs(c, "a")[1].state, #c:programs "a" }, { "running", 0 })
      t.match(problems(c, follower, 4000)["cron/(processes)"].cause, "limit on processes")
      t.eq({ cron.runs(c, "a")[1].state, cron.runs(c, "a")[1].attempt }, { "queued", 0 })
      label(c, other, "db")
      t.eq(problems(c, follower, 15000), {})
      local run = cron.runs(c, "a")[1]
      t.eq({ run.state, run.attempt, nodes_of(c, "a") }, { "ok", 1, { other } })
    end,
    OPTIONS
  )

  t.it("reports an error once no run has found a process slot for a minute [slow]", function()
    local c <close>, leader = start({ jobs = { job "a" } }, { a = { run_ms = 100 }, hog = {} }, 1)
    process_slots.use_up(c, leader)
    request(c, "a")
    t.eq(problems(c, leader, 50000)["cron/(processes)"].severity, "warning")
    t.eq(problems(c, leader, 30000)["cron/(processes)"].severity, "error")
  end, OPTIONS)

  t.it("reaches a busier node if several nodes have no process slot [slow]", function()
    local c <close> = start(
      { jobs = { job("a", { spread = true }), job("long", { nodes = { "n3" } }) } },
      { a = { run_ms = 100 }, hog = {}, long = {} }
    )
    for id = 1, 2 do
      process_slots.use_up(c, id)
    end
    request(c, "long")
    request(c, "a")
    c:run_for(8000)
    t.eq(nodes_of(c, "a"), { 3 })
  end, OPTIONS)
end)

t.describe("maintenance", function()
  t.it(
    "a draining node finishes its runs, starts none, and names the jobs that need it [slow]",
    function()
      local c <close>, leader = start({
        jobs = {
          job "a",
          job("pinned", { labels = { "db" } }),
          job("elsewhere", { labels = { "none" } }),
        },
      }, { a = { run_ms = 5000 } })
      label(c, leader, "db")
      request(c, "a")
      drain(c, leader)
      t.eq(
        drain_reasons(c, leader),
        { "cron job a is running", "cron job pinned has no other eligible node" }
      )
      pause(c, "pinned")
      c:run_for(5000)
      request(c, "a")
      t.eq({ drain_reasons(c, leader), cron.runs(c, "a")[1].state }, { {}, "ok" })
      t.ne(c:programs("a")[2].node, leader)
    end,
    OPTIONS
  )

  t.it("a drain does not count on a node that does not run the script [slow]", function()
    local c <close>, _, first, second = start({ jobs = { job("a", { labels = { "db" } }) } }, {})
    label(c, first, "db")
    label(c, second, "db")
    t.ok(
      c:reload(
        second,
        { scripts = { { script = "tests/scenarios/scripts/listeners.lua", name = "x" } } }
      )
    )
    drain(c, first)
    t.eq(drain_reasons(c, first), { "cron job a has no other eligible node" })
    t.ok(reload(c, second, { jobs = { job("a", { labels = { "db" } }) } }))
    c:run_for(1500)
    t.eq(drain_reasons(c, first), {})
    drain(c, second)
    t.eq(drain_reasons(c, first), { "cron job a has no other eligible node" })
  end, OPTIONS)

  t.it("a drain waits for a run that a restart of the app is still stopping [slow]", function()
    local jobs = { job("a", { labels = { "db" }, stop_ms = 9000 }) }
    local c <close>, _, first, second = start({ jobs = jobs }, { a = { stop_ms = 8000 } })
    label(c, first, "db")
    request(c, "a")
    label(c, second, "db")
    local restart = mk.task.spawn(c.reload, c, first, { force = true })
    c:run_for(500)
    t.match(
      tostring(select(2, c:drain(first, 2000))),
      "app cron is stopping for a restart or removal$"
    )
    t.ok(c:drain(first))
    t.ok(c:programs("a")[1].ended_ms)
    restart:join()
  end, OPTIONS)

  t.it("a rolling restart with drain interrupts no run [slow]", function()
    local c <close> = start(
      { finish_ms = 0, jobs = { job("a", { spread = true }) } },
      { a = { run_ms = 8000 } }
    )
    for id = 1, 3 do
      request(c, "a")
      local node = c:programs("a")[id].node
      t.ok(c:drain(node))
      c:stop(node)
      c:start(node)
      t.ok(c:undrain(node))
    end
    t.eq(cron.state(c, "a").counts, { ok = 3 })
  end, OPTIONS)

  t.it(
    "a shutdown lets a run finish for finish_ms, then honors the job's stop settings [slow]",
    function()
      local slow = job("slow", { stop_signal = "INT", stop_ms = 10 * MINUTE })
      local c <close>, leader = start(
        { finish_ms = 20000, jobs = { job "short", job "stuck", slow } },
        { short = { run_ms = 15000 }, stuck = {}, slow = { stop_ms = 40000 } }
      )
      for _, name in ipairs { "short", "stuck", "slow" } do
        request(c, name)
      end
      local lease = cron.runs(c, "slow")[1].raw.lease
      t.lt(t.ok(c:node(leader):eval("mk.lease.get(...)", lease)).ttl_ms, 24000)
      local stop_ms = c:now_ms()
      c:stop(leader)
      c:run_for(500)
      local stuck, stopped = cron.runs(c, "stuck")[1], cron.runs(c, "slow")[1]
      t.eq(cron.runs(c, "short")[1].state, "ok")
      t.eq({ stuck.state, stuck.reason }, { "interrupted", ("n%d was shut down"):format(leader) })
      t.eq((c:programs("stuck")[1].ended_ms - stop_ms) // 1000, 20)
      t.eq(
        { stopped.state, stopped.code, (c:programs("slow")[1].ended_ms - stop_ms) // 1000 },
        { "interrupted", 0, 60 }
      )
    end,
    OPTIONS
  )

  -- The node with the run stops last, when it can no longer commit the result.
  local function stop_all(c, delay_ms)
    local runs = c:programs "a"
    local last = runs[#runs].node
    for id = 1, 3 do
      if id ~= last then
        c:stop(id)
      end
    end
    c:run_for(delay_ms)
    c:stop(last)
    return last
  end

  t.it(
    "a shutdown of all nodes does not use up a retry, and is never recorded as a crash [slow]",
    function()
      local c <close> = start({ jobs = { job("a", { retries = 1 }) } }, { a = {} })
      request(c, "a")
      for attempt = 2, 3 do
        stop_all(c, 3000)
        c:start()
        c:run_until(function()
          t.eq(c:leader() and cron.runs(c, "a")[1].raw.lost, nil)
          return #c:programs "a" == attempt
        end, MINUTE, "the next attempt")
        t.match(cron.state(c, "a").failure.reason, "was shut down$")
      end
      t.eq(cron.runs(c, "a")[1].raw.failures, nil)
    end,
    OPTIONS
  )

  for retries = 0, 1 do
    t.it(
      ("with %d retries, a success while all nodes shut down is ok [slow]"):format(retries),
      function()
        local c <close> = start(
          { jobs = { job("a", { retries = retries }) } },
          { a = { run_ms = 4000 } }
        )
        request(c, "a")
        local last = stop_all(c, 0)
        for id = 1, 3 do
          if id ~= last then
            c:start(id)
          end
        end
        c:run_for(30000)
        t.eq(cron.runs(c, "a")[1].state, retries == 0 and "interrupted" or "running")
        c:start(last)
        t.eq(problems(c, last, MINUTE), {})
        local run, state = cron.runs(c, "a")[1], cron.state(c, "a")
        t.eq({ run.state, run.reason, run.retry_after, #c:programs "a" }, { "ok", nil, nil, 1 })
        t.eq({ state.counts.ok, state.counts.interrupted or 0, state.last.state }, { 1, 0, "ok" })
        local series =
          'moonkeeper_script_cron_runs_total{app="cron",name="a",outcome="interrupted"}'
        t.eq(c:node(last):metrics()[series] or 0, 1 - retries, "a counter never decreases")
      end,
      OPTIONS
    )
  end

  t.it(
    "a retry waits for a late node only until half of the time to the next slot has passed [slow]",
    function()
      local jobs = { job("a", { retries = 1, schedule = "* * * * *" }) }
      local c <close> = start({ jobs = jobs }, { a = { run_ms = 4000 } })
      c:run_until(function()
        return c:programs("a")[1]
      end, MINUTE, "the first attempt")
      local last = stop_all(c, 0)
      for id = 1, 3 do
        if id ~= last then
          c:start(id)
        end
      end
      c:run_for(20000)
      t.eq(#c:programs "a", 1)
      c:run_for(20000)
      t.eq(cron.states(c, "a"), { "12:00 ok" })
      t.eq(#c:programs "a", 2)
    end,
    OPTIONS
  )

  -- The other nodes wait for a saved result for about 40 s, which is half of the time to this job's
  -- slot.
  local function impatient_job()
    return job("a", { retries = 1, schedule = "1 12 * * *" })
  end

  t.it("a late success corrects a run whose retry a pause has dropped [slow]", function()
    local c <close> = start({ jobs = { impatient_job() } }, { a = { run_ms = 4000 } })
    request(c, "a")
    pause(c, "a")
    local last = stop_all(c, 0)
    for id = 1, 3 do
      if id ~= last then
        c:start(id)
      end
    end
    c:run_for(40000)
    t.eq(cron.runs(c, "a")[1].state, "skipped")
    c:start(last)
    c:run_for(5000)
    local run, state = cron.runs(c, "a")[1], cron.state(c, "a")
    t.eq(
      { run.state, state.last.state, #c:programs "a", run.reason, state.failure },
      { "ok", "ok", 1 }
    )
  end, OPTIONS)

  t.it("a shutdown does not refund an attempt that a partition has already ended [slow]", function()
    local c <close> = start(
      { jobs = { job("a", { retries = 1 }) } },
      { a = { run_ms = 100, code = 1 } }
    )
    request(c, "a")
    c:program("a", { ignores_stop = true })
    c:run_for(2000)
    local node = c:programs("a")[2].node
    c:isolate(node)
    c:run_for(14000) -- The lease is lost, and the program is being stopped.
    c:stop(node)
    c:connect(node)
    c:start(node)
    c:run_for(20000)
    t.eq({ cron.state(c, "a").counts, #c:programs "a" }, { { interrupted = 1 }, 2 })
  end, OPTIONS)

  t.it(
    "the last node to shut down saves the result of the run that stops most slowly [slow]",
    function()
      local jobs = { job("a", { stop_ms = 6000 }), job("quick", { stop_ms = 0 }) }
      local c <close> = start(
        { finish_ms = 0, jobs = jobs },
        { a = { stop_ms = 5500 }, quick = {} }
      )
      request(c, "a")
      request(c, "quick")
      stop_all(c, 0)
      c:start()
      c:run_for(5000)
      local run = cron.runs(c, "a")[1]
      t.eq({ run.state, run.code }, { "interrupted", 0 })
    end,
    OPTIONS
  )
end)

t.describe("operator commands", function()
  t.it("a paused job skips its slots across leaders and restarts, and does not catch up", function()
    local jobs = { job("a", { schedule = "* * * * *", missed = "run_all", overlap = "queue" }) }
    local c <close> = start({ jobs = jobs }, { a = { run_ms = 70000 } }, 1)
    c:run_for(75000)
    pause(c, "a")
    t.eq(cron.states(c, "a"), { "12:00 running", "12:01 skipped" })
    t.eq({ problems(c, 1), cron.state(c, "a").paused_by }, { {}, "ann" })
    c:run_for(MINUTE)
    -- The job is resumed while no leader is running the script.
    t.ok(
      c:reload(
        1,
        { scripts = { { script = "tests/scenarios/scripts/listeners.lua", name = "other" } } }
      )
    )
    c:run_for(MINUTE)
    resume(c, "a")
    t.ok(reload(c, 1, { jobs = jobs }))
    c:run_for(MINUTE)
    t.eq(
      cron.states(c, "a"),
      { "12:00 ok", "12:01 skipped", "12:02 skipped", "12:03 skipped", "12:04 running" }
    )
    t.eq({ cron.runs(c, "a")[3].reason, problems(c, 1) }, { "the job was paused by ann", {} })
  end, OPTIONS)

  t.it("a job that was resumed while the clock was ahead runs after the correction", function()
    local c <close> = start(
      { jobs = { job("a", { schedule = "0 12 * * *" }) } },
      { a = { run_ms = 100 } },
      1
    )
    cron.set_clocks(c, "2024-01-05 09:00")
    c:run_for(2 * MINUTE)
    pause(c, "a")
    resume(c, "a")
    c:run_for(MINUTE)
    cron.set_clocks(c, "2024-01-02 11:58")
    c:run_for(3 * MINUTE)
    t.match(table.remove(c:programs "a").arguments, "2024%-01%-02T12:00")
  end, OPTIONS)

  t.it(
    "a pause that no leader has seen skips its slots and the runs that were queued before it [slow]",
    function()
      local jobs = {
        job("a", {
          schedule = "* * * * *",
          missed = "run_all",
          overlap = "queue",
          retries = 1,
          retry_ms = MINUTE,
        }),
      }
      local c <close> = start({ jobs = jobs }, { a = { run_ms = 100, code = 1 } }, 1)
      request(c, "a")
      t.ok(
        c:reload(
          1,
          { scripts = { { script = "tests/scenarios/scripts/listeners.lua", name = "other" } } }
        )
      )
      pause(c, "a")
      c:run_for(90000)
      resume(c, "a")
      reconfigure(c, { jobs = jobs })
      t.eq(cron.states(c, "a"), { "11:59 skipped", "12:00 skipped", "12:01 skipped" })
      t.eq({ cron.state(c, "a").paused_by, #c:programs "a" }, { nil, 1 })
    end,
    OPTIONS
  )

  t.it("a slot between a resume and the return of the scheduler is not skipped [slow]", function()
    local jobs = { job("a", { schedule = "* * * * *", missed = "run_all", overlap = "queue" }) }
    local c <close> = start({ jobs = jobs }, { a = { run_ms = 100 } }, 1)
    t.ok(
      c:reload(
        1,
        { scripts = { { script = "tests/scenarios/scripts/listeners.lua", name = "other" } } }
      )
    )
    pause(c, "a")
    c:run_for(30000)
    resume(c, "a")
    c:run_for(MINUTE)
    reconfigure(c, { jobs = jobs })
    t.eq(cron.states(c, "a"), { "12:00 skipped", "12:01 ok" })
  end, OPTIONS)

  t.it("a paused job runs on request, and the pause does not apply to other jobs", function()
    local c <close> = start({ jobs = { job "a", job "b" } }, { a = { run_ms = 100 } }, 1)
    pause(c, "a")
    request(c, "a")
    t.eq({ cron.state(c, "a").counts, cron.state(c, "b").paused_by }, { { ok = 1 } })
  end, OPTIONS)

  t.it("no run starts after a pause has been committed [slow]", function()
    local c <close>, _, follower = start(
      { jobs = { job("a", { schedule = "@hourly", labels = { "db" } }) } },
      { a = {} }
    )
    label(c, follower, "db")
    c:wait_action { kind = "write", call = "mk.jobs.exchange", point = "before" }
    pause(c, "a")
    c:run_for(15000)
    t.eq({ cron.states(c, "a"), c:programs "a" }, { { "12:00 skipped" }, {} })
  end, OPTIONS)

  t.it(
    "cancel stops a hung run on another node without a retry, and records the user [slow]",
    function()
      local c <close>, leader, follower = start(
        { jobs = { job("a", { retries = 3 }) } },
        { a = { ignores_stop = true } }
      )
      request(c, "a")
      t.ok(c:transfer(follower))
      cancel(c, "a")
      t.eq(problems(c, leader, 8000), {})
      local run = cron.runs(c, "a")[1]
      t.eq(
        { run.state, run.canceled_by, run.reason, run.signal },
        { "canceled", "ann", "canceled by ann", "KILL" }
      )
      request(c, "a")
      t.eq({ cron.runs(c, "a")[2].state, #c:programs "a" }, { "running", 2 })
    end,
    OPTIONS
  )

  t.it("cancel stops a run while the leader has no scheduler [slow]", function()
    local config = { jobs = { job("a", { labels = { "db" }, retries = 1 }) } }
    local c <close>, leader, follower = start(config, { a = {} })
    label(c, follower, "db")
    request(c, "a")
    t.ok(
      c:reload(
        leader,
        { scripts = { { script = "tests/scenarios/scripts/listeners.lua", name = "x" } } }
      )
    )
    t.eq(c:programs("a")[1].ended_ms, nil)
    cancel(c, "a")
    t.ok(c:programs("a")[1].ended_ms)
    reconfigure(c, config)
    local run = cron.runs(c, "a")[1]
    t.eq({ run.state, run.canceled_by, run.reason }, { "canceled", "ann", "canceled by ann" })
  end, OPTIONS)

  t.it("cancel spares the run of another job in the same slot", function()
    local jobs = { job("a", { schedule = "@hourly" }), job("b", { schedule = "@hourly" }) }
    local c <close> = start({ jobs = jobs }, { a = {}, b = {} }, 1)
    c:run_for(11000)
    cancel(c, "a")
    t.eq(
      { cron.states(c, "a"), cron.states(c, "b") },
      { { "12:00 canceled" }, { "12:00 running" } }
    )
  end, OPTIONS)

  t.it(
    "pause applies to a job whose time of deployment is unknown, as after an import by 0.4",
    function()
      local c <close> = start({ jobs = { job("a", { schedule = "@hourly" }) } }, { a = {} }, 1)
      local kind = t.ok(c:query("mk.jobs", "kind", { queue = "cron", kind = "a" })).kind
      kind.cursor.deployed = nil
      t.ok(
        c:propose(
          "mk.jobs",
          "advance",
          { queue = "cron", kind = "a", version = kind.cursor_version, cursor = kind.cursor }
        )
      )
      pause(c, "a")
      c:run_for(11000)
      t.eq(cron.states(c, "a"), { "12:00 skipped" })
    end,
    OPTIONS
  )

  t.it("cancel ends a run that is waiting for a retry, and clears its problem", function()
    local c <close> = start(
      { jobs = { job("a", { retries = 1, retry_ms = 5000 }) } },
      { a = { run_ms = 100, code = 1 } },
      1
    )
    request(c, "a")
    t.ok(problems(c, 1).a)
    cancel(c, "a")
    t.eq(
      { problems(c, 1, 6000), cron.state(c, "a").counts, #c:programs "a" },
      { {}, { canceled = 1 }, 1 }
    )
  end, OPTIONS)
end)

t.it(
  "a job deployed by a clock that was ahead is reported until it is paused and resumed",
  function()
    local c <close> = start(
      { jobs = { job("a", { schedule = "@hourly" }) } },
      { a = { run_ms = 100 } },
      1
    )
    c:set_wall(nil, cron.time "2020-01-01 11:59")
    t.match(problems(c, 1, 2 * MINUTE)["a/scheduler"].remedy, "deployment at 2024%-01%-01T11:59")
    pause(c, "a")
    resume(c, "a")
    t.eq({ problems(c, 1), c:programs "a" }, { {}, {} })
    t.eq(cron.state(c, "a").next_ms, cron.time "2020-01-01 13:00")
  end,
  OPTIONS
)

t.it("a failure is no longer a problem when the job is paused or removed [slow]", function()
  local c <close> = start({ jobs = { job "a" } }, { a = { run_ms = 100, code = 1 } }, 1)
  local function has_problem(jobs, handlers_dir)
    reconfigure(c, { jobs = jobs, handlers_dir = handlers_dir })
    return problems(c, 1).a ~= nil
  end
  request(c, "a")
  t.eq(has_problem({ job "a" }, RESTART), true, "a restart")
  pause(c, "a")
  t.eq(problems(c, 1), {})
  resume(c, "a")
  t.ok(problems(c, 1).a)
  t.eq(has_problem { job("a", { cwd = "/srv" }) }, true, "a change")
  t.eq(has_problem {}, false, "a removal")
  t.eq(has_problem { job "a" }, false, "a return")
end, OPTIONS)

t.it("a job that is removed by a restart of the app loses its metrics", function()
  local c <close> = start({ jobs = { job "a" } }, { a = {} }, 1)
  request(c, "a")
  t.eq(c:node(1):metrics()['moonkeeper_script_cron_running{app="cron",name="a"}'], 1)
  reconfigure(c, { jobs = {}, handlers_dir = RESTART })
  t.eq(c:node(1):metrics(), {})
end, OPTIONS)

t.it(
  "a changed schedule applies only to future slots, and a removed job keeps its history [slow]",
  function()
    local c <close> = start(
      { jobs = { job("a", { overlap = "queue" }), job("gone", { overlap = "queue" }) } },
      { a = { run_ms = 20000 }, gone = { run_ms = 20000 } },
      1
    )
    for _, name in ipairs { "a", "a", "gone", "gone" } do
      request(c, name)
    end
    c:run_for(12000)
    reconfigure(
      c,
      { jobs = { job("a", { schedule = "* * * * *", overlap = "queue", missed = "run_all" }) } }
    )
    c:run_for(MINUTE)
    t.eq(cron.states(c, "a"), { "11:59 ok", "11:59 ok", "12:01 running" })
    t.eq(
      { cron.states(c, "gone"), cron.state(c, "gone").removed },
      { { "11:59 ok", "11:59 skipped" }, true }
    )
  end,
  OPTIONS
)

t.describe("scale", function()
  local function jobs_named(count, options)
    local jobs = {}
    for i = 1, count do
      jobs[i] = job("j" .. i, options(i))
    end
    return jobs
  end

  t.it(
    "runs wait for a slot in order, without using up their window, timeout or attempts [slow]",
    function()
      local jobs = jobs_named(6, function()
        return {
          argv = { "a", "{job}" },
          timeout_ms = 4000,
          window_ms = 1000,
          missed = "skip",
          overlap = "queue",
        }
      end)
      local c <close>, _, follower = start(
        { max_per_node = 2, jobs = jobs },
        { a = { run_ms = 3500 } }
      )
      for _, i in ipairs { 1, 1, 6, 3, 5, 2 } do
        request(c, "j" .. i)
      end
      c:run_for(10000)
      local order = {}
      for i, run in ipairs(c:programs "a") do
        order[i] = run.arguments
      end
      t.eq(order, { "j1", "j6", "j3", "j1", "j5", "j2" }, "the oldest run that can start")
      t.eq({ cron.runs(c, "j2")[1].state, cron.runs(c, "j2")[1].attempt }, { "ok", 1 })
      -- A new leader counts the runs that its predecessor has started.
      local node = { "n" .. c:wait_leader().id }
      for _, each in ipairs(jobs) do
        each.nodes = node
      end
      reconfigure(c, { max_per_node = 2, jobs = jobs })
      for i = 1, 2 do
        request(c, "j" .. i)
      end
      t.ok(c:transfer(follower))
      request(c, "j3")
      t.eq(#c:programs "a", 8)
      c:run_for(2500)
      t.eq(#c:programs "a", 9)
    end,
    OPTIONS
  )

  t.it(
    "history_bytes takes records only from jobs above their share, including removed ones [slow]",
    function()
      local function count(c, name)
        return #cron.runs(c, name)
      end
      local config = { history_bytes = 24000, jobs = { job "a", job "b", job "c" } }
      local loud = { run_ms = 10, stdout = ("x"):rep(1000) }
      local c <close> = start(config, { a = loud, b = loud, c = loud }, 1)
      request(c, "c")
      for _ = 1, 12 do
        request(c, "a")
      end
      t.eq(count(c, "a"), 12, "within the total")
      table.remove(config.jobs, 1)
      reconfigure(c, config)
      t.ok(c:reload(1, { force = true }))
      for _ = 1, 12 do
        request(c, "b")
        c:run_for(2000)
      end
      t.eq(
        { count(c, "c"), count(c, "a") + count(c, "b"), cron.state(c, "b").counts.ok },
        { 1, 13, 12 }
      )
      t.ge(math.min(count(c, "a"), count(c, "b")), 4)
      t.lt(count(c, "a"), 12)
    end,
    OPTIONS
  )

  t.it("a change that does not concern a job causes no write", function()
    local c <close> = start({ jobs = { job "a" } }, {}, 1)
    local function read()
      return t.ok(c:query("mk.jobs", "kind", { queue = "cron", kind = "a" })).kind
    end
    local before = read()
    label(c, 1, "db")
    reconfigure(c, { jobs = { job "a", job "b" } })
    t.eq(read(), before)
  end, OPTIONS)

  t.it("a backlog that needs several commands has each slot once [slow]", function()
    local jobs = { job("a", { schedule = "* * * * *", missed = "run_all", history = 200 }) }
    local c <close> = start({ jobs = jobs }, { a = { run_ms = 10 } }, 1)
    c:run_for(11000)
    cron.set_clocks(c, "2024-01-01 14:00")
    c:run_for(20000)
    t.eq(
      { cron.state(c, "a").counts, #c:check_at_most_once { program = "a" } },
      { { ok = 121 }, 121 }
    )
  end, OPTIONS)

  t.it(
    "1,000 of 2,000 jobs fail in the same minute, each once, and all are accounted for [long]",
    function()
      local c <close> = t.cluster { n = 1, limits = { script_budget_ms = 100 } }
      c:program("a", { run_ms = 2000, code = 1 })
      c:start()
      c:wait_leader()
      c:set_wall(nil, cron.time "2024-01-01 11:59" + 50000)
      local slot_ms = c:now_ms() + 10000
      t.ok(c:deploy("cron", "bundled:cron", {
        trial_ms = 1000,
        config = {
          jobs = jobs_named(2000, function(i)
            return { schedule = i % 2 == 0 and "@hourly" or "@yearly", argv = { "a", "{job}" } }
          end),
        },
      }))
      local found = problems(c, 1, 25000)
      local runs = c:check_at_most_once { program = "a" }
      t.eq(#runs, 1000)
      t.lt(runs[1000].started_ms - slot_ms, 12000)
      t.match(found["(more)"].cause, "745 more problems")
      local failed, jobs = 0, 0
      for series, value in pairs(t.ok(c:node(1):metrics())) do
        if series:find 'cron_runs_total.*outcome="failed"' then
          failed, jobs = failed + value, jobs + 1
        end
      end
      t.eq({ failed, jobs }, { 1000, 2000 })
    end,
    OPTIONS
  )
end)

t.it("an interrupted run is an error unless it will be repeated [slow]", function()
  local jobs = { job "lost", job("repeated", { retries = 1 }) }
  local c <close> =
    t.cluster { scripts = { "bundled:cron" }, config = { jobs = jobs }, event_history = true }
  c:program "lost"
  c:program "repeated"
  c:start()
  local leader = c:wait_leader().id
  request(c, "lost")
  request(c, "repeated")
  c:crash(leader)
  local survivor = c:wait_leader()
  local found = problems(c, survivor.id, 30000)
  t.eq({ found.lost.severity, found.repeated.severity }, { "error", "warning" })

  local history = t.ok(survivor:eval 'return require("moonkeeper.core").request "events"')
  local severities = {}
  for _, event in ipairs(history.events) do
    if event.kind == "run_failed" then
      severities[event.subject] = event.severity
    end
  end
  t.eq(severities, { lost = "error", repeated = "warning" })
end, OPTIONS)
