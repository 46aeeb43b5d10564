-- Cluster setup and client operations for tests of the bundled tasks script.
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
    flaky = { argv = { "fails" }, retries = 2 },
  }
  config.handlers_dir = "tests/scenarios/scripts"
  config.retry_ms = 100
  o.mode, o.config, o.scripts = mode, config, { "bundled:tasks" }
  local c = t.cluster(o)
  if mode == "real" then return c end
  c:program("works", { run_ms = { 500, 600 } })
  c:program("greets", { run_ms = 10, stdout = "hello\n" })
  c:program("fails", { run_ms = 10, code = 3, stderr = "oh\n" })
  c:program("slow", { run_ms = 3000, stop_ms = 100 })
  c:program("hangs", { stop_ms = 100 })
  c:program("stubborn", { ignores_stop = true })
  return c
end

-- Starts the cluster and waits until every node has advertised its slots. Returns the leader.
function tasks.start(c)
  c:start()
  local leader = c:wait_leader()
  c:run_until(function()
    return #t.ok(c:query("kv", "list", { prefix = "tasks/node/" })).items == c.n
  end, 5000, "every node advertises its slots")
  return leader
end

-- Submits a task and returns its ID.
function tasks.submit(c, value)
  value.state, value.attempt = "queued", 0
  local created = t.ok(c:propose("kv", "create", { prefix = "tasks/task/", value = value }))
  return created.key:match "[^/]*$"
end

function tasks.get(c, id)
  local found = t.ok(c:query("kv", "get", { key = "tasks/task/" .. id }))
  return found.value, found.version
end

function tasks.wait(c, id, state, ms)
  local value
  local function has_state()
    value = tasks.get(c, id)
    return value.state == state
  end
  if not pcall(c.run_until, c, has_state, ms or 10000) then
    t.fail(("task %s is not %s, but %s on %s after %s attempts: %s, code %s, signal %s, %s"):format(id, state,
      value.state, value.node, value.attempt, value.error, value.code, value.signal, value.output))
  end
  return value
end

function tasks.cancel(c, id)
  local value, version = tasks.get(c, id)
  value.cancel = true
  t.ok(c:propose("kv", "set", { key = "tasks/task/" .. id, value = value, if_version = version }))
end

function tasks.all(c)
  return t.ok(c:query("kv", "list", { prefix = "tasks/task/", limit = 1000 })).items
end

function tasks.count(c, state)
  local count = 0
  for _, item in ipairs(tasks.all(c)) do
    count = count + ((not state or item.value.state == state) and 1 or 0)
  end
  return count
end

-- Writes `count` tasks with the same record and consecutive IDs, which follow those of earlier calls with a
-- lower `first`. Returns the IDs.
function tasks.submit_many(c, first, count, value)
  local ids, ops = {}, {}
  value.state = "queued"
  for i = 1, count do
    ids[i] = ("%016x"):format((1 << 32) + first + i - 1)
    ops[#ops + 1] = { op = "set", key = "tasks/task/" .. ids[i], value = value }
    if #ops == 128 or i == count then
      t.ok(c:propose("kv", "txn", { ops = ops }))
      ops = {}
    end
  end
  return ids
end

-- Unlike c:drain, does not wait.
function tasks.start_drain(c, id)
  return c:propose("kv", "set", { key = ("mk.control/node/n%d/drain"):format(id),
    value = { action = "test", state = "draining" } })
end

-- Returns the active runs of a program.
function tasks.running(c, name)
  local list = {}
  for _, run in ipairs(c:programs(name)) do
    if not run.ended_ms then list[#list + 1] = run end
  end
  return list
end

return tasks
