-- The import of the records of release 0.3, and submissions through keys. real/upgrade.py uses that release.
local t = require "moonkeeper.test"
local cron = require "lib.cron"
local old_jobs = require "lib.old_jobs"
local tasks = require "lib.tasks"

t.requires "sim"

local OPTIONS = { seeds = 1, timeout_ms = 300000 }

local function set(c, name, value)
  t.ok(c:propose("kv", "set", { key = "tasks/task/" .. name, value = value }))
end

local function wait(c, id, state)
  c:run_until(function() return tasks.query(c, "run", { id = id }) end, 20000, "the import of " .. id)
  return tasks.wait(c, id, state)
end

t.it("schedules, pauses, queues and history are imported once", function()
  local c <close> = old_jobs.cluster()
  old_jobs.start_apps(c)
  old_jobs.check(c)
  t.ok(c:transfer(c:wait_leader().id % 3 + 1))
  old_jobs.check(c)
  t.eq({ #c:programs "job", tasks.get(c, "assigned").attempt }, { 2, 1 })
end, OPTIONS)

t.it("results that a node of release 0.3 saved at its shutdown are not repeated", function()
  local c <close> = old_jobs.cluster()
  local write = "local path, saved = ... return mk.fs.write(path, mk.msgpack.encode(saved))"
  t.ok(c:node(2):eval(write, "tasks/unrecorded", { lost = { attempt = 1, outcome = { succeeded = true } } }))
  t.ok(c:node(2):eval(write, "cron.results",
    { ["cron/results/lost/902"] = { slot = "2024-01-01T12:00:00Z", state = "ok" } }))
  old_jobs.start_apps(c)
  t.eq(wait(c, "lost", "done").attempt, 1)
  cron.settle(c, "lost", 1)
  t.eq({ cron.runs(c, "lost")[1].state, cron.runs(c, "lost")[1].attempt }, { "ok", 1 })
end, OPTIONS)

t.it("an invalid key fails with its arguments, cannot be retried, and blocks no other", function()
  local c <close> = tasks.cluster "sim"
  tasks.start(c)
  local colliding = {}
  for i = 1, 1100 do colliding[i * 2047] = true end
  set(c, "a", { kind = "greet", args = { colliding, colliding } })
  set(c, "b", { kind = "greet", args = 5, nodes = "n1" })
  set(c, "c", { kind = "greet", dealy_ms = 5 })
  set(c, "d", { kind = "unknown" })
  set(c, "e", { kind = "greet" })
  wait(c, "e", "done")
  for _, id in ipairs { "a", "b", "c", "d" } do
    t.match(wait(c, id, "failed").error, "^invalid task")
    t.err("conflict", tasks.command(c, "retry", { id = id }))
  end
  t.eq({ tasks.get(c, "b").args, #c:programs() }, { 5, 1 })
  t.err("not_found", tasks.query(c, "kind", { kind = "unknown" }))
end, OPTIONS)

t.it("a key keeps its name for its program, even if another task has that ID", function()
  local c <close> = tasks.cluster "sim"
  tasks.start(c)
  local id = tasks.submit(c, { kind = "greet", delay_ms = 60000 })
  set(c, id, { argv = { "works", "{id}" } })
  wait(c, id .. "+", "done")
  t.eq({ c:programs()[1].arguments, tasks.get(c, id).state }, { id, "queued" })
end, OPTIONS)

t.it("the keys of a full kind wait without holding up other kinds", function()
  local c <close> = tasks.cluster("sim", { slots = 64, history = 10 }, { n = 1 })
  tasks.start(c)
  t.ok(c:propose("mk.quota", "set", { bytes = 1 << 20 }))
  t.ok(c:propose("kv", "set", { key = "ballast", value = ("x"):rep(450000) }))
  t.ok(tasks.command(c, "pause", { kind = "greet" }))
  tasks.submit_many(c, 1, 1300, { kind = "greet" })
  set(c, "last", { argv = { "works" } })
  wait(c, "last", "done")
  local function record() return t.ok(tasks.query(c, "kind", { kind = "greet" })).kind end
  t.lt(record().queued, 1300)
  t.ok(tasks.command(c, "resume", { kind = "greet" }))
  c:run_until(function() return record().counts.ok == 1300 end, 60000, "all tasks have run")
end, OPTIONS)
