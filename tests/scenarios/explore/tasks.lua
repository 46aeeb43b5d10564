-- No submitted task is lost, and runs of an exclusive task never overlap.
local t = require "moonkeeper.test"
local mk = require "moonkeeper"
local tasks = require "lib.tasks"
local wait_healthy = require "lib.wait_healthy"

local DRAINS = 3

local function task_id(run)
  return run.arguments
end

t.describe("tasks", function()
  t.it("are all completed, and runs of an exclusive task never overlap", function(mode)
    local c <close> = tasks.cluster(
      mode,
      { slots = 4, lease_ms = 1400, move_after_ms = 100, finish_ms = math.random(0, 1) * 3000 }
    )
    c:program("works", { run_ms = { 50, 8000 }, ignores_stop = math.random(3) == 1 })
    tasks.start(c)
    local submitted = {}
    local client = mk.task.spawn(function()
      for number = 1, 12 do
        local exclusive = number % 3 > 0
        local value = {
          argv = { "works", "{id}" },
          exclusive = exclusive,
          retries = 1000,
          key = "task " .. number,
        }
        local created
        repeat
          created = tasks.command(c, "submit", value)
        until created
        submitted[created.id] = exclusive
        c:run_for(math.random(2000))
      end
    end)
    local operator = mk.task.spawn(function()
      for _ = 1, DRAINS do
        local id = math.random(c.n)
        c:run_for(math.random(3000))
        c:drain(id, 3000)
        repeat
          c:run_for(100)
        until c:undrain(id)
      end
    end)
    c:explore { for_ms = 20000 }
    client:join()
    operator:join()
    c:run_until(function()
      c:run_for(200)
      return tasks.count(c, "done") == 12
    end, 120000, "all are done")
    t.eq(tasks.count(c), 12)
    local ids = {}
    for id in pairs(submitted) do
      ids[#ids + 1] = id
      t.eq(tasks.get(c, id).state, "done")
    end
    c:check_at_least_once {
      program = "works",
      key = task_id,
      keys = ids,
      where = function(run)
        return run.code == 0
      end,
    }
    c:check_no_overlap {
      program = "works",
      key = task_id,
      where = function(run)
        return submitted[task_id(run)]
      end,
    }
    -- A host that was broken is reported until a task succeeds there, or until this command.
    t.ok(tasks.command(c, "resume", { kind = "(none)" }))
    wait_healthy(c, 60000, DRAINS)
    t.ok(c:drain(3))
  end, { modes = { "sim" }, seeds = 3, timeout_ms = 600000 })

  -- The faults exclude those whose interrupted attempts do not count. The runs of "greets" are
  -- short enough for results and claims to share a command.
  t.it("start at most 1 + retries times, and always reach a final state", function(mode)
    local c <close> = tasks.cluster(mode, { slots = 2, lease_ms = 1400 })
    tasks.start(c)
    local retries = {}
    local programs = { "works", "fails", "greets", "greets", "greets" }
    for number = 1, 20 do
      local value = { argv = { programs[number % #programs + 1], "{id}" }, retries = number % 2 }
      retries[tasks.submit(c, value)] = value.retries
    end
    c:explore {
      for_ms = 5000,
      faults = {
        "crash",
        "power_loss",
        "pause",
        "partition",
        "transfer",
        "lose_request",
        "lose_reply",
      },
    }
    c:run_until(function()
      c:run_for(200)
      return tasks.count(c, "done") + tasks.count(c, "failed") == 20
    end, 120000, "all have ended")
    for _, run in ipairs(c:programs()) do
      t.ge(retries[run.arguments], 0, "the retries that remain for another start")
      retries[run.arguments] = retries[run.arguments] - 1
    end
  end, { modes = { "sim" }, timeout_ms = 600000 })

  t.it("with three retries survive any fault of one node, such as a broken host", function(mode)
    local c <close> = tasks.cluster(mode)
    tasks.start(c)
    tasks.submit_copies(c, 20, { argv = { "works" }, retries = 3 })
    c:explore { for_ms = 3000, max_faults = 1, runs = 96, exclude = { "dependency_down" } }
    c:run_until(function()
      c:run_for(500)
      return tasks.count(c, "done") + tasks.count(c, "failed") == 20
    end, 60000, "all have ended")
    t.eq(tasks.count(c, "failed"), 0, "failed tasks")
  end, { modes = { "sim" }, timeout_ms = 600000 })

  t.it("that keep failing are an error, which clears with the cause", function(mode)
    local c <close> = t.cluster {
      mode = mode,
      scripts = { "bundled:tasks" },
      config = {
        kinds = {
          a = { argv = { "works" }, retries = 1000, retry_max_ms = 2000, overdue_ms = 5000 },
        },
      },
    }
    c:program("works", { run_ms = 200 })
    tasks.start(c)
    for i = 0, 29 do
      tasks.submit(c, { kind = "a", delay_ms = i * 1000 })
    end
    local function count_done()
      local done = 0
      for _, run in ipairs(c:programs "works") do
        done = done + (run.code == 0 and 1 or 0)
      end
      return done >= 30 or done
    end
    c:monitor { working = count_done, max_unreported_ms = 10000 }
    c:explore {
      for_ms = 25000,
      max_faults = 1,
      runs = 16,
      faults = { "dependency_down", "host_error", "host_hang", "crash", "transfer" },
    }
  end, { modes = { "sim" }, timeout_ms = 600000 })

  t.it("use every slot again after a host or a dependency has failed", function(mode)
    local c <close> = tasks.cluster(mode, { slots = 2 })
    tasks.start(c)
    tasks.submit_copies(c, 30, { argv = { "works" }, retries = 1000 })
    c:explore { for_ms = 3000, runs = 32, faults = { "dependency_down", "host_error", "exit_error" } }
    tasks.submit_copies(c, 6, { argv = { "hangs" } })
    c:run_until(function()
      c:run_for(500)
      return #tasks.running(c, "hangs") == 6
    end, 70000, "all slots are in use")
  end, { modes = { "sim" }, timeout_ms = 600000 })

  t.it("with one retry survive a broken host while the others are busy", function(mode)
    local c <close> = tasks.cluster(mode, { slots = 1 })
    c:program("long", { run_ms = 45000, faults = {} })
    tasks.start(c)
    tasks.submit_copies(c, 2, { argv = { "long" }, retries = 1 })
    tasks.submit_copies(c, 20, { argv = { "works" }, retries = 1 })
    c:explore { for_ms = 60000, max_faults = 1, runs = 48, faults = { "host_error" } }
    c:run_until(function()
      c:run_for(500)
      return tasks.count(c, "done") + tasks.count(c, "failed") == 22
    end, 120000, "all have ended")
    t.eq(tasks.count(c, "failed"), 0, "failed tasks")
  end, { modes = { "sim" }, timeout_ms = 600000 })
end)
