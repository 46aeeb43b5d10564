-- The keys of cron and tasks as release 0.3 leaves them, and what must become of them.
local t = require "moonkeeper.test"
local cron = require "lib.cron"
local tasks = require "lib.tasks"

local NOON_MS = cron.time "2024-01-01 12:00"
local QUEUED = 110 -- more than one batch

local old_jobs = {}

local function slot(hour) return ("2024-01-01T%02d:00:00Z"):format(hour) end

local function cron_keys()
  local keys = { ["mk.control/cron/cron/paused"] = { state = "paused", user = "ops" },
    ["cron/results/reported/901"] = { slot = slot(12), state = "ok", code = 0 } }
  for job, last in pairs {
    behind = { hour = 10, state = "ok" }, paused = { hour = 10, state = "queued" },
    gone = { hour = 10, state = "queued" }, reported = { hour = 12, state = "running", lease = 901 },
    lost = { hour = 12, state = "running", lease = 902 },
  } do
    local slot_ms = NOON_MS - (12 - last.hour) * cron.HOUR
    keys["cron/jobs/" .. job] = { schedule = "0 * * * *", tz = "UTC", considered_ms = slot_ms,
      counts = { ok = 7 },
      processed = { { from_ms = 0, to_ms = slot_ms } } }
    keys[("cron/runs/%s/%s"):format(job, slot(last.hour))] = { slot = slot(last.hour), slot_ms = slot_ms,
      state = last.state, attempt = 1, node = "n2", lease = last.lease }
  end
  return keys
end

local function task_keys()
  local keys = {
    ["tasks/node/n1"] = { slots = 4 },
    ["tasks/task/done"] = { state = "done", kind = "a", attempt = 1, result = 5, ended_ms = 1 },
    ["tasks/task/failed"] = { state = "failed", kind = "a", attempt = 1, args = { x = 1 }, ended_ms = 1 },
    ["tasks/task/canceled"] = { state = "queued", kind = "a", cancel = true },
    ["tasks/task/assigned"] = { state = "assigned", kind = "a", node = "n2", attempt = 1, note = "ignored" },
    ["tasks/task/lost"] = { state = "running", kind = "a", node = "n2", attempt = 1, retries = 0 },
  }
  for i = 1, QUEUED do keys[("tasks/task/%016x"):format((1 << 32) + i)] = { state = "queued", kind = "a" } end
  return keys
end

-- Returns a running cluster that has the keys but no apps.
function old_jobs.cluster()
  local c = t.cluster { n = 3 }
  c:program("job", { run_ms = 100, faults = {} })
  c:program("task", { run_ms = 100, faults = {} })
  c:set_wall(nil, NOON_MS + 10 * cron.MINUTE)
  c:start()
  for _, keys in ipairs { cron_keys(), task_keys() } do
    local ops = {}
    for key, value in pairs(keys) do ops[#ops + 1] = { op = "set", key = key, value = value } end
    t.ok(c:propose("kv", "txn", { ops = ops }))
  end
  return c
end

function old_jobs.start_apps(c)
  local jobs = {}
  for i, name in ipairs { "behind", "paused", "reported", "lost" } do
    jobs[i] = { name = name, schedule = "0 * * * *", argv = { "job", "{job}", "{slot}", "{attempt}" },
      retries = 20 }
  end
  local kinds = { a = { argv = { "task", "{id}" }, retries = 20, backoff = "constant" } }
  local scripts = { { script = "bundled:cron", config = { jobs = jobs } },
    { script = "bundled:tasks", config = { slots = 32, kinds = kinds } } }
  for id = 1, c.n do t.ok(c:reload(id, { scripts = scripts })) end
end

local function count_keys(c, prefix) return #t.ok(c:query("kv", "list", { prefix = prefix })).items end

function old_jobs.check(c)
  local record = c:run_until(function()
    c:run_for(500)
    local kind = count_keys(c, "tasks/") == 0 and t.ok(tasks.query(c, "kind", { kind = "a" })).kind
    return kind and kind.queued + kind.running == 0 and kind
  end, 120000, "the tasks finish")
  t.eq(record.counts.ok, QUEUED + 1)
  t.eq({ tasks.get(c, "done").result, tasks.get(c, "failed").args }, { 5, { x = 1 } })
  t.eq({ tasks.get(c, "canceled").state, tasks.get(c, "lost").outcome }, { "canceled", "interrupted" })
  c:check_at_most_once { program = "task",
    key = function(run) return run.arguments .. run.env.TASK_ATTEMPT end }
  for job, states in pairs {
    behind = { "10:00 ok", "11:00 missed", "12:00 ok" }, gone = { "10:00 skipped" },
    paused = { "10:00 skipped", "11:00 skipped", "12:00 skipped" }, reported = { "12:00 ok" },
      lost = { "12:00 ok" },
  } do
    cron.settle(c, job, #states)
    t.eq(cron.states(c, job), states, job)
  end
  t.eq({ cron.state(c, "behind").counts.ok, cron.runs(c, "reported")[1].attempt }, { 8, 1 })
  t.ok(cron.state(c, "paused").paused_by)
  t.eq(count_keys(c, "cron/") + count_keys(c, "mk.control/cron"), 0)
  c:check_at_most_once { program = "job" }
end

return old_jobs
