-- Distributed task execution with the bundled tasks script. The leader acts as the controller and
-- assigns tasks to followers. Every node tracks which peers are online.
local t = require "moonkeeper.test"
local tasks = require "lib.tasks"

-- Overlapping runs are detected independently of the script. The simulator records every process.
-- Real processes take a lock and exit with status 99 if it is already held. Each task locks a
-- directory of the source tree, because flock would create a missing file there.
local DIRECTORIES = { "apps", "cli", "hooks", "jobs", "leases", "raft" }

local function submit(c, mode, i)
  local argv = { "works", "{id}" }
  if mode == "real" then
    argv =
      { "flock", "-n", "-E", "99", ("tests/scenarios/%s/."):format(DIRECTORIES[i]), "sleep", "2.5" }
  end
  return tasks.submit(c, { argv = argv, exclusive = true })
end

local function check_no_overlap(c, ids)
  for _, id in ipairs(ids) do
    t.ne(tasks.get(c, id).code, 99, "overlapping runs")
  end
  if c.mode == "real" then
    return
  end
  local runs = c:programs("works")
  for i, run in ipairs(runs) do
    for j = i + 1, #runs do
      local apart = run.arguments ~= runs[j].arguments
        or run.ended_ms and run.ended_ms <= runs[j].started_ms
      t.ok(apart, "the task " .. run.arguments .. " had overlapping runs")
    end
  end
end

-- Waits until the nodes agree on a controller other than `gone`, and returns it.
local function wait_for_controller(c, nodes, gone)
  return c:run_until(function()
    local first = c:node(nodes[1]):leader()
    if first == gone then
      return nil
    end
    for _, id in ipairs(nodes) do
      if not first or c:node(id):leader() ~= first then
        return nil
      end
    end
    return first
  end, 20000, "all nodes agree on the controller")
end

-- Waits until every given node reports node `id` as online or offline.
local function wait_for_presence(c, nodes, id, online)
  local function last(node, name)
    local all = c:events { name = name, node = node }
    for i = #all, 1, -1 do
      if all[i].id == "n" .. id then
        return all[i].time_ms
      end
    end
    return -1
  end
  c:run_until(function()
    for _, node in ipairs(nodes) do
      if (last(node, "node_online") > last(node, "node_offline")) ~= online then
        return false
      end
    end
    return true
  end, 20000, ("all nodes report n%d as %s"):format(id, online and "online" or "offline"))
end

local function others(...)
  local gone, rest = {}, {}
  for _, id in ipairs { ... } do
    gone[id] = true
  end
  for id = 1, 3 do
    if not gone[id] then
      rest[#rest + 1] = id
    end
  end
  return rest
end

local function await_all(c, ids)
  for _, id in ipairs(ids) do
    tasks.wait(c, id, "done", 60000)
  end
end

t.describe("a controller and its followers", function()
  t.it("reassign tasks and leadership when any node stops", function(mode)
    local c <close> =
      tasks.cluster(mode, { slots = 6, lease_ms = 1400, move_after_ms = 200, finish_ms = 0 })
    if mode == "sim" then
      c:program("works", { run_ms = { 2000, 3000 } })
    end
    tasks.start(c)
    local controller = wait_for_controller(c, { 1, 2, 3 })

    -- The tasks of a stopped follower are reassigned.
    local ids, follower = {}, controller.id % 3 + 1
    for i = 1, #DIRECTORIES do
      ids[i] = submit(c, mode, i)
    end
    c:run_until(function()
      return tasks.count(c, "running") == #ids
    end, 10000, "all tasks start")
    c:stop(follower)
    wait_for_presence(c, others(follower), follower, false)
    await_all(c, ids)
    for _, id in ipairs(ids) do
      t.ne(tasks.get(c, id).node, "n" .. follower)
    end
    check_no_overlap(c, ids)
    c:restart(follower)
    wait_for_presence(c, { 1, 2, 3 }, follower, true)

    -- Tasks continue under a new controller after a crash.
    for _ = 1, 2 do
      controller = wait_for_controller(c, { 1, 2, 3 })
      for i = 1, #DIRECTORIES do
        ids[i] = submit(c, mode, i)
      end
      c:run_until(function()
        return tasks.count(c, "running") > 0
      end, 10000, "a task starts")
      c:crash(controller.id)
      local rest = others(controller.id)
      wait_for_controller(c, rest, controller)
      wait_for_presence(c, rest, controller.id, false)
      await_all(c, ids)
      check_no_overlap(c, ids)
      c:restart(controller.id)
      wait_for_presence(c, { 1, 2, 3 }, controller.id, true)
      t.ne(wait_for_controller(c, { 1, 2, 3 }), controller, "the old controller is a follower")
    end

    -- A lone survivor has no controller and rejects new tasks.
    controller = wait_for_controller(c, { 1, 2, 3 })
    local last = controller.id % 3 + 1
    for _, id in ipairs(others(last)) do
      c:crash(id)
    end
    c:run_for(3000)
    t.eq(c:leader(), nil)
    t.err(
      "not_leader",
      c:node(last)
        :propose("mk.jobs", "submit", { queue = "tasks", argv = { "works" } }, { timeout_ms = 500 })
    )
    for _, id in ipairs(others(last)) do
      c:restart(id)
    end
    wait_for_controller(c, { 1, 2, 3 })
    ids = { submit(c, mode, 1) }
    await_all(c, ids)
  end, { seeds = 3, modes = { "sim", "real" }, timeout_ms = 300000 })
end)
