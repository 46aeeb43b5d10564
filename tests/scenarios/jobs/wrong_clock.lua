-- A leader whose wall clock differs from that of the majority by more than a minute starts no
-- scheduled run. While no majority is known, a new leader that its peers contradict waits for up to
-- 30 s.
local cron = require "lib.cron"
local t = require "moonkeeper.test"
local tasks = require "lib.tasks"

local MINUTE, HOUR = cron.MINUTE, cron.HOUR
local MIDNIGHT_MS = cron.time "2024-01-02 00:00"
local LONG = { timeout_ms = 10 * MINUTE }

-- Starts a cluster that n1 leads, four hours before midnight.
local function start()
  t.requires "sim"
  local c = t.cluster {}
  c:set_wall(nil, MIDNIGHT_MS - 4 * HOUR)
  c:start()
  c:wait_leader()
  t.ok(c:transfer(1))
  return c
end

local function set_error(c, id, error_ms)
  c:set_wall(id, c:node(3):eval "mk.time.wall_ms()" + error_ms)
end

-- Schedules a cron run, a task and a backup for midnight. Returns a function that counts their
-- starts.
local function schedule_work(c)
  local function deploy(name, config)
    t.ok(c:deploy(name, "bundled:" .. name, { config = config, trial_ms = 0 }))
  end
  c:program("job", { run_ms = 10 })
  c:program("task", { run_ms = 10 })
  c:program("sh", { run_ms = 10, stdout = "/backups/test.backup\n" })
  deploy("cron", { jobs = { { name = "a", schedule = "@daily", argv = { "job" } } } })
  deploy("tasks", { kinds = { a = { argv = { "task" } } } })
  deploy("backup", { directory = "/backups", schedule = "@daily" })
  tasks.submit(c, { kind = "a", at_ms = MIDNIGHT_MS })
  c:run_for(2000)
  local initial_backups = #c:programs "sh"
  return function()
    return { #c:programs "job", #c:programs "task", #c:programs "sh" - initial_backups }
  end
end

local function find_problem(c, code)
  for _, problem in ipairs(c:node(1):status().problems) do
    if problem.code == code then
      return problem
    end
  end
end

t.describe("a leader with a wrong clock", function()
  t.it("hands over only if it is off by more than a minute", function()
    for error_ms, stays in pairs { [55000] = true, [65000] = false, [-65000] = false } do
      local c <close> = start()
      c:run_for(4000)
      set_error(c, 1, error_ms)
      c:run_for(1500)
      t.eq(c:wait_leader().id == 1, stays)
    end
  end)

  t.it("stays if no majority agrees on the time", function()
    local c <close> = start()
    set_error(c, 2, HOUR)
    c:run_for(1000)
    set_error(c, 1, 2 * HOUR)
    local term = c:node(1):status().term
    c:run_for(3000)
    t.eq(c:node(1):status().term, term)
  end)

  t.it("starts nothing if it is elected right after its start [slow]", function()
    local c <close> = start()
    local count_starts = schedule_work(c)
    c:stop(1)
    set_error(c, 1, 8 * HOUR)
    c:start(1)
    c:run_until(function()
      return c:transfer(1)
    end, 10000, "n1 leads")
    c:run_for(5000)
    t.ok(c:wait_leader().id ~= 1)
    t.eq(count_starts(), { 0, 0, 0 })
  end)

  t.it("starts nothing and reports an error if it cannot hand over [slow]", function()
    local c <close> = start()
    local count_starts = schedule_work(c)
    t.ok(tasks.start_drain(c, 3))
    c:crash(2)
    c:run_for(6000)
    set_error(c, 1, 8 * HOUR)
    c:run_for(70000)
    t.eq(count_starts(), { 0, 0, 0 })
    t.eq(find_problem(c, "leader_clock_wrong").severity, "error")

    c:set_wall(nil, MIDNIGHT_MS)
    c:run_for(70000)
    t.eq(count_starts(), { 1, 1, 1 })
    t.eq(find_problem(c, "leader_clock_wrong"), nil)
  end, LONG)
end)

t.describe("a leader whose only peer contradicts its clock [slow]", function()
  -- Boots n1 and n2 with these clocks after a power cut, and makes n1 the leader.
  local function cut_power(c, n1_ms, others_ms)
    for id = 1, 3 do
      c:crash(id, { host = true })
    end
    c:set_wall(nil, others_ms)
    c:set_wall(1, n1_ms)
    c:restart(1)
    c:restart(2)
    c:wait_leader()
    c:run_until(function()
      return c:transfer(1)
    end, 10000, "n1 leads")
  end

  t.it("leaves the work to its scheduled time if the majority proves it wrong", function()
    local c <close> = start()
    local count_starts = schedule_work(c)
    -- This timer is due during the dispute, and must not release the task for midnight with it.
    tasks.submit(c, { kind = "a", delay_ms = 3000 })
    cut_power(c, MIDNIGHT_MS + 4 * HOUR, MIDNIGHT_MS - 4 * HOUR)
    c:run_for(9000)
    t.eq(find_problem(c, "leader_clock_disputed").severity, "warning")
    t.eq(c:wait_leader().id, 1)
    c:restart(3)
    c:run_for(8000)
    t.ok(c:wait_leader().id ~= 1)
    t.eq(count_starts(), { 0, 1, 0 })
    c:set_wall(nil, MIDNIGHT_MS)
    c:run_for(62000)
    t.eq(count_starts(), { 1, 2, 1 })
  end, LONG)

  t.it("does not start a task early that is submitted meanwhile", function()
    local c <close> = start()
    c:program("task", { run_ms = 10 })
    local config = { kinds = { a = { argv = { "task" } } } }
    t.ok(c:deploy("tasks", "bundled:tasks", { config = config, trial_ms = 0 }))
    cut_power(c, MIDNIGHT_MS + 4 * HOUR, MIDNIGHT_MS - 4 * HOUR)
    tasks.submit(c, { kind = "a", at_ms = MIDNIGHT_MS })
    -- The wake-up for this task starts only this task.
    tasks.submit(c, { kind = "a", delay_ms = 1000 })
    c:run_for(15000)
    t.eq(#c:programs "task", 1)
    t.ok(find_problem(c, "leader_clock_disputed"))
  end)

  t.it("starts the work as soon as the majority proves it right", function()
    local c <close> = start()
    local count_starts = schedule_work(c)
    cut_power(c, MIDNIGHT_MS - 6000, MIDNIGHT_MS - 8 * HOUR)
    c:run_for(9000)
    t.eq(count_starts(), { 0, 0, 0 })
    c:set_wall(3, c:node(1):eval "mk.time.wall_ms()")
    c:restart(3)
    c:run_for(3000)
    t.eq(count_starts(), { 1, 1, 1 })
    t.eq(find_problem(c, "leader_clock_disputed"), nil)
  end)

  t.it("waits at most 30 s, keeps the leadership and misses no slot", function()
    local c <close> = start()
    c:program("job", { run_ms = 10 })
    local job = { name = "a", schedule = "@daily", argv = { "job" }, window_ms = 1000 }
    t.ok(c:deploy("cron", "bundled:cron", { config = { jobs = { job } }, trial_ms = 0 }))
    cut_power(c, MIDNIGHT_MS - 6000, MIDNIGHT_MS - 8 * HOUR)
    local term = c:node(1):status().term
    c:run_for(28000)
    t.eq(#c:programs "job", 0)
    c:run_for(2200)
    t.eq(#c:programs "job", 1)
    t.eq(c:node(1):status().term, term)
  end)

  local DAILY = { jobs = { { name = "a", schedule = "@daily", argv = { "job" } } } }

  for deployed_ms, runs in pairs { [-10000] = 1, [3000] = 0 } do
    t.it(("counts the slots of a job from its deployment at %d ms"):format(deployed_ms), function()
      local c <close> = start()
      c:program("job", { run_ms = 10 })
      cut_power(c, MIDNIGHT_MS - 15000, MIDNIGHT_MS - 8 * HOUR)
      c:run_for(MIDNIGHT_MS + deployed_ms - c:node(1):eval "mk.time.wall_ms()")
      t.ok(find_problem(c, "leader_clock_disputed"))
      t.ok(c:deploy("cron", "bundled:cron", { config = DAILY, trial_ms = 0, wait = false }))
      c:run_for(35000)
      t.eq(#c:programs "job", runs)
    end)
  end

  t.it("leaves the slots since a deployment to its successor", function()
    local c <close> = start()
    c:program("job", { run_ms = 10 })
    cut_power(c, MIDNIGHT_MS + 3 * HOUR, MIDNIGHT_MS - 15000)
    t.ok(c:deploy("cron", "bundled:cron", { config = DAILY, trial_ms = 0, wait = false }))
    c:run_for(MIDNIGHT_MS + 3000 - c:node(2):eval "mk.time.wall_ms()")
    t.ok(find_problem(c, "leader_clock_disputed"))
    c:restart(3)
    c:run_for(20000)
    t.eq(#c:programs "job", 1)
  end)

  t.it("leaves the end of a pause to its successor", function()
    local c <close> = start()
    c:program("job", { run_ms = 10 })
    t.ok(c:deploy("cron", "bundled:cron", { config = DAILY, trial_ms = 0 }))
    c:run_for(2000)
    t.ok(c:propose("mk.jobs", "pause", { queue = "cron", kind = "a" }))
    cut_power(c, MIDNIGHT_MS - 8 * HOUR, MIDNIGHT_MS - 15000)
    c:run_for(MIDNIGHT_MS + 500 - c:node(2):eval "mk.time.wall_ms()")
    t.ok(c:propose("mk.jobs", "resume", { queue = "cron", kind = "a" }))
    c:restart(3)
    c:run_for(20000)
    t.ok(c:wait_leader().id ~= 1)
    t.eq(#c:programs "job", 0)
  end)

  for resumed_ms, runs in pairs { [-5000] = 1, [5000] = 0 } do
    t.it(("skips only the slots of a pause that ends at %d ms"):format(resumed_ms), function()
      local c <close> = start()
      c:program("job", { run_ms = 10 })
      t.ok(c:deploy("cron", "bundled:cron", { config = DAILY, trial_ms = 0 }))
      c:run_for(2000)
      t.ok(c:propose("mk.jobs", "pause", { queue = "cron", kind = "a" }))
      cut_power(c, MIDNIGHT_MS - 15000, MIDNIGHT_MS - 8 * HOUR)
      c:run_for(MIDNIGHT_MS + resumed_ms - c:node(1):eval "mk.time.wall_ms()")
      t.ok(find_problem(c, "leader_clock_disputed"))
      t.ok(c:propose("mk.jobs", "resume", { queue = "cron", kind = "a" }))
      c:run_for(35000)
      t.eq(#c:programs "job", runs)
    end)
  end
end)
