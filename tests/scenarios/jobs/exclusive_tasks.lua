-- A task that the cluster would replace by itself never runs beside its replacement, and the writes
-- of a replaced attempt are rejected.
local mk = require "moonkeeper"
local source_app = require "lib.source_app"
local t = require "moonkeeper.test"

t.requires "sim"

local LONG = { timeout_ms = 200000 }

-- Starts the first of the given submissions, and cuts off its node for longer than any lease.
-- Returns the runs of the program.
local function run_through_partition(kind, submissions)
  local c <close> = t.cluster { stall_tolerance_ms = 2000, heartbeat_ms = 300 }
  c:program "job"
  c:start()
  kind.argv = { "job" }
  local config = { kinds = { job = kind } }
  t.ok(c:deploy("tasks", "bundled:tasks", { config = config, trial_ms = 0 }))
  for _, submission in ipairs(submissions) do
    submission.kind = "job"
    t.eq(c:node(1):http("POST", "/queues/tasks", mk.json.encode(submission)).status, 201)
  end
  local first = c:run_until(function()
    return c:programs("job")[1]
  end, 10000)
  c:isolate(first.node)
  c:run_for(30000)
  return c:programs "job"
end

t.describe("a task on a node that is cut off", function()
  for _, case in ipairs {
    { "retries", { retries = 1 }, { {} } },
    { "retries in its submission [slow]", {}, { { retries = 1 } } },
    { "concurrency = 1 [slow]", { concurrency = 1 }, { {}, { retries = 0 } } },
  } do
    local name, kind, submissions = table.unpack(case)
    t.it("stops before its replacement starts, with " .. name, function()
      local runs = run_through_partition(kind, submissions)
      t.eq(#runs, 2)
      t.le(runs[1].ended_ms or math.huge, runs[2].started_ms)
    end, LONG)
  end

  for _, case in ipairs {
    { "no retries", {}, {} },
    { "concurrency = 2", { concurrency = 2 }, {} },
    { "no retries in its submission", { retries = 1 }, { retries = 0 } },
    { "exclusive = false in its kind", { exclusive = false }, { retries = 1 } },
    { "exclusive = false in its submission", { retries = 1 }, { exclusive = false } },
  } do
    local name, kind, submission = table.unpack(case)
    t.it(("keeps running with %s [slow]"):format(name), function()
      t.eq(run_through_partition(kind, { submission })[1].ended_ms, nil)
    end, LONG)
  end
end)

t.describe("a replaced attempt cannot overwrite the result of its successor [slow]", function()
  local STORE = [[
    mk.queue("reports"):define("store", { retries = 1, exclusive = %s, run = function(_, run)
      note(mk.info().id)
      mk.task.sleep(1000)
      return mk.kv.set("report", run.attempt, { timeout_ms = 60000 })
    end })]]

  for _, exclusive in ipairs { "nil", "false" } do
    for _, fault in ipairs { "pause", "delay" } do
      t.it(("after a %s, with exclusive = %s"):format(fault, exclusive), function()
        local c <close> = source_app.start(STORE:format(exclusive), {}, 3)
        local leader = c:wait_leader()
        local id = t.ok(leader:eval "return (mk.queue('reports'):submit 'store')")
        local slow = tonumber(c:run_until(function()
          return source_app.list_notes(c)[1]
        end, 10000):sub(2))
        if fault == "pause" then
          c:pause(slow)
        else
          c:delay(slow, leader.id, 35000, 35000, { type = "other" })
        end
        c:run_until(function()
          c:run_for(500)
          return leader:eval("return mk.queue('reports'):get(...).state", id) == "done"
        end, 60000)
        if fault == "pause" then
          c:resume(slow)
        end
        c:run_for(25000)
        t.eq(t.ok(c:query("kv", "get", { key = "report" })).value, 2)
      end, LONG)
    end
  end
end)

t.it("a former holder cannot cancel the task of its successor [slow]", function()
  local c <close> = source_app.start(
    [[
    local queue = mk.queue "jobs"
    queue:define("import", { argv = { "import" }, nodes = { "n3" } })
    mk.singleton("driver", function()
      local id = assert(queue:submit("import", nil, { idempotency_key = "today" }))
      mk.task.defer(function() queue:cancel(id) end)
      note(assert(queue:wait(id)).state)
    end, { prefer = { "n2", "n1" } })]],
    { import = { run_ms = 70000 } },
    3
  )
  t.ok(c:transfer(1))
  c:run_for(5000)
  t.eq(c:query("kv", "get", { key = "lock/singleton/driver/holder" }).value, "n2")
  c:delay(2, 1, 30000, 30000, { type = "other" })
  c:run_for(70000)
  t.eq(source_app.list_notes(c), { "done" })
end, LONG)
