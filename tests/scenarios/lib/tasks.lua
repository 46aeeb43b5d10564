-- Cluster setup and client operations for tests of the bundled tasks script.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

local tasks = {}

-- Creates a cluster with the test task kinds and, in simulation, the programs that they run.
function tasks.cluster(mode, config, o)
  config, o = config or {}, o or {}
  config.kinds = {
    sum = { handler = "tasks_handlers.sum" },
    repeated = { handler = "tasks_handlers.repeated" },
    result = { handler = "tasks_handlers.build" },
    greet = { argv = { "greets" } },
    stubborn = { handler = "tasks_handlers.stubborn", timeout_ms = 500, retries = 1 },
    hasty = { handler = "tasks_handlers.hasty", retries = 1 },
    patient = { argv = { "stubborn" }, stop_ms = 20000 },
    brief = { argv = { "hangs" }, exclusive = true, lease_ms = 1000 },
    flaky = { argv = { "fails" }, retries = 2 },
  }
  config.handlers_dir = "tests/scenarios/scripts"
  config.retry_ms = 100
  o.mode, o.config, o.scripts = mode, config, { "bundled:tasks" }
  local c = t.cluster(o)
  if mode == "real" then
    return c
  end
  c:program("works", { run_ms = { 500, 600 } })
  c:program("greets", { run_ms = 10, stdout = "hello\n" })
  c:program("fails", { run_ms = 10, code = 3, stderr = "oh\n" })
  c:program("slow", { run_ms = 3000, stop_ms = 100 })
  c:program("hangs", { stop_ms = 100 })
  c:program("stubborn", { ignores_stop = true })
  return c
end

function tasks.query(c, name, args)
  args.queue = "tasks"
  return c:query("mk.jobs", name, args)
end

function tasks.command(c, name, args)
  args.queue = "tasks"
  return c:propose("mk.jobs", name, args)
end

-- Waits until `count` nodes, by default all, have joined the queue.
function tasks.wait_workers(c, count)
  c:run_until(function()
    local joined = 0
    for _ in pairs((tasks.query(c, "poll", { limit = 0 }) or {}).workers or {}) do
      joined = joined + 1
    end
    return joined >= (count or c.n)
  end, 10000, "the nodes advertise their slots")
end

-- Starts the cluster and returns the leader.
function tasks.start(c)
  c:start()
  local leader = c:wait_leader()
  tasks.wait_workers(c)
  return leader
end

-- Submits a task and returns its ID.
function tasks.submit(c, task)
  return t.ok(tasks.command(c, "submit", task)).id
end

function tasks.get(c, id)
  return t.ok(tasks.query(c, "run", { id = id }))
end

function tasks.wait(c, id, state, ms)
  local value
  local function has_state()
    value = tasks.query(c, "run", { id = id }) or {}
    if value.state == state then
      return true
    end
    c:run_for(20) -- Frequent queries would dominate the run time.
  end
  if not pcall(c.run_until, c, has_state, ms or 10000) then
    t.fail(
      ("task %s is not %s, but %s on %s after %s attempts: %s, code %s, signal %s, %s"):format(
        id,
        state,
        value.state,
        value.node,
        value.attempt,
        value.error,
        value.code,
        value.signal,
        value.output
      )
    )
  end
  return value
end

function tasks.cancel(c, id)
  t.ok(tasks.command(c, "cancel", { id = id }))
end

-- Returns the tasks in a state, or all tasks, oldest first.
function tasks.all(c, state)
  local all, page = {}, {}
  repeat
    page = t.ok(tasks.query(c, "runs", { state = state, after = page.next }))
    table.move(page.runs, 1, #page.runs, #all + 1, all)
  until not page.next
  table.sort(all, function(a, b)
    return a.sequence < b.sequence
  end)
  return all
end

function tasks.count(c, state)
  return #tasks.all(c, state)
end

-- Submits `count` equal tasks concurrently, and returns their IDs.
function tasks.submit_copies(c, count, task)
  local copies = {}
  for i = 1, count do
    copies[i] = task
  end
  return t.ok(mk.task.map(copies, 50, function(copy)
    return tasks.submit(c, copy)
  end))
end

-- Unlike c:drain, does not wait.
function tasks.start_drain(c, id)
  return c:propose("kv", "set", {
    key = ("mk.control/node/n%d/drain"):format(id),
    value = { action = "test", state = "draining" },
  })
end

-- Returns the active runs of a program.
function tasks.running(c, name)
  local list = {}
  for _, run in ipairs(c:programs(name)) do
    if not run.ended_ms then
      list[#list + 1] = run
    end
  end
  return list
end

return tasks
