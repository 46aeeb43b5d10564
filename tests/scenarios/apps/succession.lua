-- Deployments that add, remove, rename or convert exclusive work; see
-- moonkeeper.singleton.succession.
local t = require "moonkeeper.test"
local wait_healthy = require "lib.wait_healthy"

t.requires "sim"

local PREFIX = "lock/singleton/mk.declared/"
local LONG = { timeout_ms = 300000 }

local c, first, second, leader -- the cluster, and its nodes in rollout order

t.before_each(function()
  c = t.cluster {}
  c:program("job", { stop_ms = 1500 })
  c:program("slow", { stop_ms = 8000 })
  c:program "other"
  c:start()
  c:run_for(500) -- The first rollout must find all nodes connected.
  leader = c:wait_leader().id
  first, second = leader == 1 and 2 or 1, leader == 3 and 2 or 3
end)

local function work(kind, name, fields)
  fields = fields or {}
  fields.kind, fields.name, fields.program = kind, name, fields.program or "job"
  return fields
end

local function singleton_on(node, name, program)
  return work("singleton", name, { prefer = { "n" .. node }, program = program })
end

local function deploy(list, opts)
  opts = opts or {}
  return c:deploy("app", "tests/scenarios/scripts/declared_work.lua", {
    config = { work = list, edition = opts.edition },
    trial_ms = opts.trial_ms or 1000,
    wait = opts.wait,
  })
end

local function list_runs(name)
  local runs = {}
  for _, run in ipairs(c:programs()) do
    if run.arguments == name then
      runs[#runs + 1] = run
    end
  end
  return runs
end

local function poll(condition, timeout_ms, what)
  return c:run_until(function()
    c:run_for(100)
    return condition()
  end, timeout_ms, what)
end

local function wait_running(name, timeout_ms)
  return poll(function()
    local run = table.remove(list_runs(name))
    return run and not run.ended_ms and run
  end, timeout_ms or 15000, "a run of " .. name)
end

local function wait_switch(node)
  poll(function()
    return c:node(node):status().apps[1].version == 2
  end, 30000, "the switch")
end

local function list_reports(node)
  local reports = {}
  for _, problem in ipairs(t.ok(c:node(node):status()).problems) do
    if problem.code == "app_report" then
      reports[#reports + 1] = problem.severity .. ": " .. problem.cause
    end
  end
  return reports
end

local function find_state(node, name)
  for _, singleton in ipairs(t.ok(c:node(node):status()).apps[1].singletons) do
    if singleton.name == name then
      return singleton.state
    end
  end
end

local function count_records()
  return #t.ok(c:query("kv", "list", { prefix = PREFIX })).items
end

for _, way in ipairs { { name = "in place" }, { name = "with a restart", edition = 2 } } do
  for _, old in ipairs { "singleton", "leader" } do
    for _, new in ipairs { "singleton", "leader" } do
      t.it(
        ("%s work succeeds %s work and is rolled back, %s [slow]"):format(new, old, way.name),
        function()
          t.ok(deploy { work(old, "old", { nodes = { "n" .. second } }) })
          t.ok(deploy({ work(new, "new", { nodes = { "n" .. first } }) }, way))
          wait_running("new", 0)
          t.ok(c:rollback "app")
          wait_running "old"
          t.eq(#c:check_no_overlap { program = "job" }, 3)
          wait_healthy(c, 3000)
        end
      )
    end
  end

  t.it(("a removed singleton does not fail over, %s [slow]"):format(way.name), function()
    -- The slow work makes the first and the second switch outlast a reservation.
    t.ok(deploy {
      singleton_on(first, "old"),
      singleton_on(first, "a", "slow"),
      work("singleton", "b", { nodes = { "n" .. second }, program = "slow" }),
    })
    local starts = #c:programs()
    t.ok(deploy({}, { edition = way.edition, wait = false }))
    wait_switch(second)
    t.eq(list_reports(leader), {})
    t.ok(c:wait_rollout "app")
    t.eq(#c:programs(), starts)
  end)
end

t.it("workers with a new prefix wait for those with the old one [slow]", function()
  local function deploy_worker(prefix, node)
    local worker = { name = "a", argv = { "slow", prefix }, nodes = { "n" .. node } }
    local config = { prefix = prefix, workers = { worker } }
    return c:deploy("app", "bundled:worker", { config = config, trial_ms = 1000 })
  end
  t.ok(deploy_worker("old", second))
  t.ok(deploy_worker("new", first))
  wait_running "new"
  t.ok(c:rollback "app")
  wait_running "old"
  t.eq(#c:check_no_overlap { program = "slow" }, 3)
end, LONG)

local function test_merge_of_workers(is_rollback, is_on_one_node)
  local function deploy_workers(...)
    t.ok(c:deploy("app", "bundled:worker", { config = { workers = { ... } }, trial_ms = 1000 }))
  end
  local merged = { name = "a", argv = { "job", "1,2" }, nodes = { "n" .. first } }
  if is_rollback then
    deploy_workers(merged)
  end
  deploy_workers(
    { name = "a", argv = { "other", "1" }, nodes = { "n" .. first } },
    { name = "b", argv = { "slow", "2" }, nodes = { "n" .. (is_on_one_node and first or leader) } }
  )
  if is_rollback then
    t.ok(c:rollback "app")
  else
    deploy_workers(merged)
  end
  t.ge(wait_running("1,2").started_ms, list_runs("2")[1].ended_ms or math.huge)
end

for _, how in ipairs { "a deployment", "a rollback" } do
  for _, where in ipairs { "one node", "two nodes" } do
    t.it(
      ("a worker waits for the one that %s merges into it, on %s [slow]"):format(how, where),
      function()
        test_merge_of_workers(how == "a rollback", where == "one node")
      end,
      LONG
    )
  end
end

t.it("restarted leader-only work waits for the singleton that a rollback removes [slow]", function()
  t.ok(deploy { work("leader", "a") })
  t.ok(deploy({ work("leader", "a", { program = "other" }), singleton_on(first, "b", "slow") }, {
    edition = 2,
  }))
  t.ok(c:rollback "app")
  local restarted = poll(function()
    return c:programs("job")[2]
  end, 30000, "the restart")
  t.ge(restarted.started_ms, list_runs("b")[1].ended_ms or math.huge)
end, LONG)

-- The first node has yet to declare the new version while its own removed work is stopping.
for _, place in ipairs { "first", "last" } do
  t.it(
    ("unchanged work restarts while removed work stops on the %s node [slow]"):format(place),
    function()
      local node = place == "first" and first or leader
      local kept = work("singleton", "kept", { nodes = { "n" .. first }, program = "other" })
      t.ok(deploy { work("singleton", "old", { nodes = { "n" .. node }, program = "slow" }), kept })
      t.ok(deploy({ kept }, { wait = false }))
      poll(function()
        return find_state(node, "old") == "stopping"
      end, 30000, "the stop")
      t.ok(c:propose("kv", "delete", { key = "lock/singleton/kept/holder" }))
      poll(function()
        return list_runs("kept")[2]
      end, 30000, "the restart")
      t.eq(list_runs("old")[1].ended_ms, nil)
      t.ok(c:wait_rollout "app")
    end
  )
end

t.it(
  "restarted work does not wait for a singleton that another app has taken over [slow]",
  function()
    local kept = { work("singleton", "kept", { program = "other" }), work("leader", "lead") }
    t.ok(deploy { work("singleton", "moved", { nodes = { "n" .. first } }), table.unpack(kept) })
    t.ok(c:deploy("next", "tests/scenarios/scripts/declared_work.lua", {
      config = { work = { work("singleton", "moved", { nodes = { "n" .. leader } }) } },
      trial_ms = 0,
    }))
    t.ok(deploy(kept, { edition = 2 }))
    t.eq(wait_running("moved", 0).node, leader)
    wait_running("kept", 0)
    wait_running("lead", 0)
  end,
  LONG
)

t.it("leader-only work becomes a singleton of the same name after its cleanup", function()
  c:program("undo", { run_ms = 1000 })
  t.ok(deploy({ work("leader", "a", { cleanup = "undo", program = "other" }) }, { trial_ms = 0 }))
  wait_running "a"
  t.ok(deploy({ work("singleton", "a") }, { trial_ms = 0 }))
  local run = poll(function()
    return c:programs("job")[1]
  end, 5000, "the singleton")
  t.ge(run.started_ms, c:programs("undo")[1].ended_ms or math.huge)
end)

t.it("added work waits for a cleanup that outlasts the leadership of its host [slow]", function()
  c:program("undo", { run_ms = 15000 })
  t.ok(deploy({ work("leader", "a", { cleanup = "undo", program = "other" }) }, { trial_ms = 0 }))
  wait_running "a"
  local singleton = work("singleton", "a", { nodes = { "n" .. leader } })
  t.ok(deploy({ singleton }, { trial_ms = 0, wait = false }))
  c:run_for(1000)
  c:isolate(leader)
  c:run_for(2000)
  c:heal()
  local run = poll(function()
    return c:programs("job")[1]
  end, 30000, "the singleton")
  t.ge(run.started_ms, c:programs("undo")[1].ended_ms or math.huge)
end)

t.it("a node that fails to list the work of an app does not declare that it has none", function()
  t.ok(deploy({ work("singleton", "a") }, { trial_ms = 0 }))
  wait_running "a"
  c:run_for(1000)
  -- A node lists the work several times during a switch, so one success would repair the record.
  for _ = 1, 20 do
    c:inject { fault = "lose_request", subject = "^moonkeeper%.singletons%.app$" }
  end
  t.ok(deploy({ work("singleton", "a") }, { edition = 2, trial_ms = 0, wait = false }))
  local function count_updated_records()
    local count = 0
    for _, item in ipairs(t.ok(c:query("kv", "list", { prefix = PREFIX })).items) do
      local latest, previous = table.unpack(item.value)
      t.ok(next(latest.work), item.key .. " declares the singleton")
      if previous then
        count = count + 1
      end
    end
    return count
  end
  poll(function()
    return count_updated_records() == 3
  end, 30000, "the declarations of the new version")
end)

t.it("removed leader-only work does not start on a new leader [slow]", function()
  t.ok(deploy { work("leader", "old", { program = "other" }) })
  t.ok(deploy({}, { wait = false, trial_ms = 2000 }))
  wait_switch(first)
  c:run_for(300)
  t.ok(c:transfer(second))
  t.ok(c:wait_rollout "app")
  t.eq(#list_runs "old", 1)
end)

t.it("removed work does not start while no node has loaded the next version [slow]", function()
  local old = work("leader", "old", { program = "other" })
  local slow = singleton_on(first, "a", "slow")
  t.ok(deploy {})
  t.ok(deploy { old, slow, singleton_on(second, "b", "slow") })
  -- Stopping b delays the rollback on `second`, and stopping a delays the next version on `first`.
  t.ok(deploy({ old, slow }, { wait = false }))
  c:run_for(2500)
  t.ok(c:propose("mk.apps", "rollback", { name = "app", version = 1 }))
  c:run_for(1000)
  t.ok(deploy({}, { edition = 2, wait = false }))
  t.ok(c:transfer(second))
  t.ok(c:wait_rollout "app")
  t.eq(#list_runs "old", 1)
end)

t.it("a preferred standby does not take over a removed singleton [slow]", function()
  t.ok(deploy {
    work("singleton", "old", { prefer = { "n" .. first, "n" .. leader } }),
    work("singleton", "b", { nodes = { "n" .. second }, program = "slow" }),
  })
  t.ok(deploy {})
  t.eq(#list_runs "old", 1)
end)

t.it("an app that is removed and deployed again waits for its earlier work [slow]", function()
  t.ok(deploy { singleton_on(leader, "old", "slow") })
  t.ok(c:remove_app "app")
  t.ok(deploy { singleton_on(first, "new", "slow") })
  c:check_no_overlap { program = "slow" }
  local starts = #c:programs()
  t.ok(c:remove_app "app")
  poll(function()
    return count_records() == 0
  end, 15000, "the deletion of the declarations")
  t.eq(#c:programs(), starts)
end)

t.describe("while the holder of removed work is cut off [slow]", function()
  local function begin(added)
    local kept = work("singleton", "kept", { nodes = { "n" .. first }, program = "other" })
    t.ok(deploy { work("singleton", "old", { nodes = { "n" .. second } }), kept })
    c:isolate(second)
    c:run_for(3000)
    t.ok(deploy({ added, kept }, { edition = 2, wait = false, trial_ms = 3000 }))
    c:run_for(8000)
  end

  t.it("added and restarted work waits, which status reports and the trial tolerates", function()
    begin(work("singleton", "new", { nodes = { "n" .. first } }))
    t.eq(#list_runs "kept", 1)
    for _, node in ipairs { first, leader } do
      local reports = list_reports(node)
      t.eq(#reports, 1)
      t.match(reports[1], "^warning: .* waits until singleton old has ended on n" .. second)
    end
    t.ok(c:wait_rollout "app")
    wait_running("new", 0)
    wait_running("kept", 0)
    c:heal()
    wait_healthy(c, 15000)
    t.eq(#c:check_no_overlap { program = "job" }, 2)
  end, LONG)

  t.it("broken work is still rejected, and the removed work runs again", function()
    c:allow_errors "broken work"
    begin(work("leader", "new", { fails_after_ms = 2700 }))
    t.match(select(2, c:wait_rollout "app").message, "broken work")
    c:heal()
    wait_running "old"
  end, LONG)

  t.it("the rollout ends if the holder returns too late to take part", function()
    begin(work("singleton", "new"))
    c:heal()
    t.ok(c:wait_rollout("app", 10000))
    wait_running "new"
    t.eq(#c:check_no_overlap { program = "job" }, 2)
  end, LONG)

  t.it("the removal of its member does not end the wait", function()
    begin(work("singleton", "new"))
    t.ok(c:remove(second))
    t.ok(c:wait_rollout "app")
    t.eq(#c:check_no_overlap { program = "job" }, 2)
    t.eq(count_records(), 2)
  end, LONG)
end)

t.it("a node that is down delays nothing if it holds nothing [slow]", function()
  t.ok(deploy { work("leader", "old"), singleton_on(first, "a", "other") })
  c:crash(second, { host = true })
  c:run_for(3000)
  t.ok(deploy({ singleton_on(first, "new") }, { wait = false }))
  wait_running("new", 5000)
  c:check_no_overlap { program = "job" }
end)

t.it("work starts although its declaration has been overwritten [slow]", function()
  t.ok(deploy { work("leader", "a") })
  t.ok(
    c:propose(
      "kv",
      "set",
      { key = PREFIX .. "app/node=n" .. first, value = { 1, { work = { 2 } } } }
    )
  )
  t.ok(c:transfer(first))
  t.eq(wait_running("a", 1000).node, first)
end)

t.it("work is declared and starts although the quota is used up [slow]", function()
  t.ok(c:propose("mk.quota", "set", { bytes = 1 << 20 }))
  c:stop(first)
  local pinned = work("singleton", "b", { nodes = { "n" .. first }, program = "other" })
  t.ok(deploy({ work("leader", "a"), pinned }, { trial_ms = 0 }))
  local count = 0
  for _, size in ipairs { 100000, 3000, 1 } do
    repeat
      count = count + 1
    until not c:propose("kv", "set", { key = "k" .. count, value = ("x"):rep(size) })
  end
  c:restart(first)
  wait_running "b"
  t.ok(c:transfer(first))
  t.eq(wait_running("a").node, first)
end)

t.it("a node that has missed the purge of an app deletes its declaration [slow]", function()
  t.ok(deploy { work("leader", "a") })
  c:stop(first)
  t.ok(c:propose("mk.apps", "remove", { name = "app" }))
  poll(function()
    return count_records() == 1
  end, 5000, "the deletions by the other nodes")
  c:restart(first)
  poll(function()
    return count_records() == 0
  end, 5000, "the last deletion")
end)

t.it("added work waits for the singleton of a leader that is being removed [slow]", function()
  t.ok(deploy { singleton_on(leader, "old", "slow") })
  poll(function()
    return wait_running("old").node == leader
  end, 30000, "the leader holds the singleton")
  -- The leader can still write between the start of its removal and the commit.
  c:delay(nil, nil, 100)
  t.ok(deploy({ work("leader", "new", { program = "slow" }) }, { wait = false }))
  t.ok(c:remove(leader))
  wait_running("new", 60000)
  c:check_no_overlap { program = "slow" }
end, LONG)

t.it("renamed leader-only work waits on a leader that is being removed [slow]", function()
  t.ok(deploy { work("leader", "old", { program = "slow" }) })
  t.ok(deploy({ work("leader", "new", { program = "slow" }) }, { wait = false }))
  wait_switch(leader)
  c:run_for(300)
  c:delay(nil, nil, 200) -- The node leads, without being a member, until its removal is committed.
  t.ok(c:remove(leader))
  wait_running("new", 60000)
  c:check_no_overlap { program = "slow" }
end, LONG)
