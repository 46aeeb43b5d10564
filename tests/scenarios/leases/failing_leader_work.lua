-- Leader-only work that keeps failing is an error, and is tried on other nodes unless that would
-- interrupt healthy work.
local t = require "moonkeeper.test"

t.requires "sim"

local URL, LONG = "http://feed.example/", { timeout_ms = 1200000 }

local c, is_broken, posts

local function start(config, options)
  c, is_broken, posts = t.cluster(options or {}), {}, 0
  c:allow_errors "rejected"
  c:http_server(URL, function(node)
    if is_broken[node.id] then
      return { status = 502 }
    end
    posts = posts + 1
  end)
  c:program("feed", { run_ms = 25000 })
  c:start()
  c:run_for(1000)
  t.ok(c:deploy("poster", "tests/scenarios/scripts/poster.lua", { config = config, trial_ms = 0 }))
  return c:wait_leader()
end

local function count_posts()
  return posts
end

local function find_error()
  for _, node in ipairs(c:nodes()) do
    for _, problem in ipairs(node:is_running() and t.ok(node:status()).problems or {}) do
      if problem.code:find "^leader_work_" then
        return problem.cause, problem.remedy
      end
    end
  end
end

for _, n in ipairs { 1, 3 } do
  t.it(
    ("that each of %d nodes releases causes few elections, and is an error [slow]"):format(n),
    function()
      c = t.cluster { n = n, scripts = { "tests/scenarios/scripts/releaser.lua" } }
      c:start()
      c:run_for(25000)
      -- Each node may step down once before it knows that the others are online. One round follows.
      t.le(c:wait_leader():term(), 2 * n)
      t.le(#c:events { name = "releaser.started" }, 12)
      t.match(find_error(), "it has released the leadership")
    end
  )
end

t.it(
  "that is released after it has returned causes few elections, and is an error [slow]",
  function()
    c = t.cluster {
      scripts = { "tests/scenarios/scripts/releaser.lua" },
      config = { returns = true },
    }
    c:start()
    c:run_for(15000)
    local term = c:wait_leader():term()
    c:run_for(14000)
    t.eq(c:leader():term(), term)
    t.match(find_error(), "it has released the leadership")
  end
)

t.it("that is released after it has returned stays on the node that keeps it [slow]", function()
  c = t.cluster {
    scripts = { "tests/scenarios/scripts/releaser.lua" },
    config = { returns = true, keeper = "n1" },
  }
  c:start()
  c:run_for(6000)
  local term = c:wait_leader():term()
  c:run_for(40000)
  t.eq({ c:leader().id, c:leader():term(), find_error() }, { 1, term })
end)

t.it("that is released moves to the node that keeps it", function()
  c = t.cluster { scripts = { "tests/scenarios/scripts/releaser.lua" }, config = { keeper = "n1" } }
  c:start()
  c:run_for(6000)
  t.eq({ c:wait_leader().id, find_error() }, { 1 })
end)

t.it("that is released after a long run moves, although its cleanup is slow [slow]", function()
  c = t.cluster {
    scripts = { "tests/scenarios/scripts/releaser.lua" },
    config = { work_ms = 15000, cleanup_ms = 1500 },
  }
  c:start()
  local first = c:wait_leader()
  c:run_for(20000)
  t.ne(c:wait_leader().id, first.id)
  t.eq(#c:events { name = "releaser.started", node = first.id }, 1)
end)

t.it("moves to the only node on which it works, and stays there [slow]", function()
  local first = start()
  local healthy = (first.id + math.random(0, 1)) % 3 + 1
  for id = 1, 3 do
    is_broken[id] = id ~= healthy
  end
  c:monitor { working = count_posts, max_outage_ms = 44000 }
  c:run_for(150000)
  t.eq({ c:leader().id, find_error() }, { healthy })
end, { seeds = 4, timeout_ms = LONG.timeout_ms })

t.it(
  "moves four times in ten minutes if it fails everywhere, stays an error, and recovers quickly [slow]",
  function()
    local term = start():term()
    is_broken = { true, true, true }
    local monitor = c:monitor { working = count_posts, max_unreported_ms = 12000, clear_ms = 16000 }
    c:run_for(600000)
    t.match(find_error(), "poster/post keeps failing: .*rejected")
    t.eq(c:leader():term() - term, 4, "elections")
    local before = posts
    is_broken = {}
    c:run_until(function()
      return posts > before
    end, 10100)
    monitor:stop()
  end,
  LONG
)

local function count_elections(for_ms)
  local term = c:wait_leader():term()
  c:run_for(for_ms)
  return c:wait_leader():term() - term
end

local function deploy(name, script, config)
  t.ok(c:deploy(name, script, { config = config, trial_ms = 0 }))
end

local function break_all_but(healthy)
  for id = 1, 3 do
    is_broken[id] = id ~= healthy
  end
end

-- Returns when the work has failed on all nodes.
local function use_all_turns()
  is_broken = { true, true, true }
  t.eq(count_elections(9000), 0)
  t.eq(count_elections(30000), 1)
  t.eq(count_elections(6000), 1)
end

t.it("stays during short outages [slow]", function()
  start()
  for _ = 1, 2 do
    is_broken = { true, true, true }
    t.eq(count_elections(5000), 0)
    is_broken = {}
    t.eq(count_elections(15000), 0)
  end
end)

t.it("moves no more often if many apps have the same outage [slow]", function()
  start()
  for i = 1, 10 do
    deploy("poster" .. i, "tests/scenarios/scripts/poster.lua")
  end
  use_all_turns()
end)

t.it("tries each node again after a deployment [slow]", function()
  start()
  use_all_turns()
  is_broken = {}
  deploy("poster", "tests/scenarios/scripts/poster.lua", { x = 1 })
  use_all_turns()
  c:run_for(10000)
  t.ok(find_error())
  t.ok(c:remove_app "poster")
  c:run_for(2000)
  t.eq(find_error(), nil)
end, LONG)

t.it("keeps its pace through a restart, but not for ten minutes [slow]", function()
  local first = start().id
  use_all_turns()
  c:crash(first)
  c:restart(first)
  c:run_for(3000)
  t.ok(c:transfer(first))
  t.eq(count_elections(15000), 0)
  is_broken = {}
  c:run_for(625000)
  use_all_turns()
end, LONG)

t.it("tries all nodes for a drain, although they have had their turns [slow]", function()
  start()
  use_all_turns()
  is_broken = {}
  c:run_for(25000)
  local id, term = c:leader().id, c:leader():term()
  break_all_but(id)
  t.err("rejected", c:drain(id, 8000))
  t.eq({ c:leader().id, c:leader():term() }, { id, term + 3 })
end, LONG)

t.it("moves beside interruptible work and bundled schedulers [slow]", function()
  start { has_neighbor = true, interruptible = true }
  deploy(
    "cron",
    "bundled:cron",
    { jobs = { { name = "j", schedule = "@yearly", argv = { "feed" } } } }
  )
  use_all_turns()
end)

t.it("moves beside work that has returned, has stopped or fails too [slow]", function()
  local healthy = start().id % 3 + 1
  deploy("returned", "tests/scenarios/scripts/returner.lua")
  deploy("stopped", "tests/scenarios/scripts/poster.lua", { on_error = "stop" })
  deploy("failing", "tests/scenarios/scripts/poster.lua")
  break_all_but(healthy)
  c:run_for(45000)
  t.eq(c:leader().id, healthy)
end)

t.it("is named in the event of the transfer that it causes [slow]", function()
  local first = start({}, { event_history = true })
  local function find_last_election()
    c:run_for(15000)
    local reply = t.ok(c:leader():eval 'return require("moonkeeper.core").request "events"')
    for _, event in ipairs(reply.events) do
      if event.kind == "leader_elected" and event.term == c:leader():term() then
        return event
      end
    end
  end
  is_broken[first.id] = true
  local event = find_last_election()
  t.eq({ event.cause, event.work }, { "transfer", "poster/post" })
  t.match(
    event.message,
    "gave up leadership because leader%-only work poster/post has failed .*rejected"
  )
  is_broken = {}
  t.ok(c:transfer(first.id))
  t.ok(c:transfer())
  event = find_last_election()
  t.eq({ event.cause, event.work }, { "transfer" })
end)

t.it("has its state in the list of hooks [slow]", function()
  local leader = start { has_neighbor = true }
  deploy("once", "tests/scenarios/scripts/returner.lua")
  deploy(
    "late",
    "tests/scenarios/scripts/poster.lua",
    { on_error = "stop", has_neighbor = true, settle_ms = 60000 }
  )
  is_broken = { true, true, true }
  c:run_for(6000)
  local states = {}
  for _, hook in ipairs(t.ok(leader:eval 'return require("moonkeeper.core").request "hooks"')) do
    states[hook.app .. "/" .. hook.name] = hook.work_state
  end
  t.eq(states, {
    ["poster/post"] = "retrying",
    ["poster/neighbor"] = "running",
    ["once/work"] = "returned",
    ["late/post"] = "stopped",
    ["late/neighbor"] = "waiting",
  })
end)

t.describe("beside healthy work [slow]", function()
  t.it("is retried in place, and its error names the remedies", function()
    local leader = start { has_neighbor = true }
    is_broken[leader.id] = true
    t.eq(count_elections(330000), 0)
    local cause, remedy = find_error()
    t.match(cause, "retried in place so as not to restart poster/neighbor: .*rejected")
    t.match(
      remedy,
      'logs [%w_]+, .*transfer, which also restarts.*singleton.*on_error = "step_down"'
    )
    t.ok(c:transfer())
    t.eq({ count_elections(12000), find_error() }, { 0 })
  end, LONG)

  t.it("stays while that work has yet to start", function()
    start { has_neighbor = true, settle_ms = 20000 }
    is_broken = { true, true, true }
    t.eq(count_elections(25000), 0)
  end)

  t.it("stays while that work recovers from one failure, and moves when it is removed", function()
    start()
    c:allow_errors "exited"
    c:program("primary", { run_ms = 20000 })
    deploy("primary", "tests/scenarios/scripts/neighbor.lua")
    is_broken = { true, true, true }
    t.eq(count_elections(50000), 0)
    local term = c:leader():term()
    t.ok(c:remove_app "primary")
    c:run_for(5000)
    t.eq(c:leader():term(), term + 1)
  end, LONG)

  t.it("returns to a draining node on which it was healthy", function()
    local leader = start { has_neighbor = true }
    break_all_but(leader.id)
    t.err("rejected", c:drain(leader.id, 25000))
    t.eq(c:leader().id, leader.id)
  end)

  t.it("does not hold up the drain of a node on which it was failing", function()
    local leader = start { has_neighbor = true }
    local term = leader:term()
    is_broken = { true, true, true }
    c:run_for(5000)
    t.ok(c:drain(leader.id))
    c:run_for(15000)
    t.eq(c:leader():term(), term + 1)
  end)

  t.it("stays if that work needs this node", function()
    local first = start().id
    c:program("picky", function(node)
      return node.id == first and { run_ms = math.huge } or { run_ms = 100, code = 1 }
    end)
    deploy("leader", "bundled:leader", { programs = { { name = "picky", argv = { "picky" } } } })
    break_all_but(first % 3 + 1)
    t.eq(count_elections(40000), 0)
  end)
end)

t.describe("an app that is down beside healthy work [slow]", function()
  local function set_broken(app, ids, value)
    for _, id in ipairs(ids) do
      t.ok(c:propose("kv", "set", { key = ("broken/%s/n%d"):format(app, id), value = value }))
    end
  end

  t.it("moves after a minute, although a local app fails everywhere", function()
    local leader = start({}, { scripts = { "tests/scenarios/scripts/needs_host.lua" } })
    deploy("here", "tests/scenarios/scripts/needs_host.lua")
    set_broken("needs_host", { 1, 2, 3 }, true)
    set_broken("here", { leader.id }, true)
    t.eq(count_elections(60000), 0)
    t.eq(count_elections(10000), 1)
    t.eq(count_elections(70000), 0)
  end, LONG)

  t.it("stays if it does not keep running elsewhere", function()
    start()
    deploy("app", "tests/scenarios/scripts/needs_host.lua", { check_ms = 8000 })
    for id = 1, 3 do
      set_broken("app", { id }, true)
      c:run_for(8000)
    end
    t.eq(count_elections(150000), 0)
  end, LONG)

  t.it("stays during repeated outages of less than a minute", function()
    local leader = start()
    deploy("app", "tests/scenarios/scripts/needs_host.lua")
    for _ = 1, 2 do
      set_broken("app", { leader.id }, true)
      t.eq(count_elections(45000), 0)
      set_broken("app", { leader.id }, false)
      t.eq(count_elections(25000), 0)
    end
  end, LONG)

  t.it("gets a minute on each leader, or the usual pace without that work", function()
    start()
    deploy("faulty", "tests/scenarios/scripts/fails_on_leader.lua")
    t.ok(c:propose("kv", "set", { key = "fails", value = true }))
    t.eq(count_elections(60000), 0)
    t.eq(count_elections(80000), 2)
    t.ok(c:remove_app "poster")
    t.eq(count_elections(90000), 3)
  end, LONG)
end)

t.it(
  "restarts without a growing delay after occasional failures, and stays in place [slow]",
  function()
    local term = start():term()
    c:monitor { working = count_posts, max_outage_ms = 2500 }
    for _ = 1, 12 do
      c:inject { fault = "http_error", kind = "http" }
      c:run_for(35000)
      t.eq(find_error(), nil)
    end
    t.eq(c:leader():term(), term)
  end,
  LONG
)

local function expect_error(is_expected, seconds)
  for _ = 1, seconds do
    t.eq(find_error() ~= nil, is_expected)
    c:run_for(1000)
  end
end

t.it("is an error and moves if every call of a slow timer fails [slow]", function()
  local leader = start { timer_ms = 40000 }
  is_broken[leader.id] = true
  c:run_for(83000)
  expect_error(true, 35)
  c:run_for(20000)
  t.eq({ posts, find_error() }, { 1 })
end, LONG)

for _, has_program in ipairs { false, true } do
  t.it(
    ("is no error if it works between regular failures (program: %s) [slow]"):format(has_program),
    function()
      local term = start { has_program = has_program }:term()
      for _ = 1, 4 do
        if not has_program then
          c:inject { fault = "http_error", kind = "http" }
        end
        expect_error(false, 25)
      end
      t.eq(c:leader():term(), term)
    end,
    LONG
  )
end

t.it("steps down at the first failure, but backs off after all nodes have failed [slow]", function()
  local term = start { on_error = "step_down", has_neighbor = true }:term()
  is_broken = { true, true, true }
  c:run_for(2500)
  t.eq(c:leader():term() - term, 2, "elections")
  c:run_for(10000)
  expect_error(true, 17)
  t.eq(c:leader():term() - term, 3, "elections")
  expect_error(true, 43)
  t.eq(c:leader():term() - term, 4, "elections")
end, LONG)

t.it("is an error whenever a node leads on which it has stopped [slow]", function()
  local leader = start { on_error = "stop" }
  is_broken[leader.id] = true
  for _ = 1, 2 do
    c:run_for(12000)
    t.match(find_error(), "poster/post has stopped: .*rejected")
    t.ok(c:transfer(leader.id % 3 + 1))
    c:run_for(12000)
    t.eq(find_error(), nil)
    t.ok(c:transfer(leader.id))
  end
end)

t.it("remains an error after a crash of the leader [slow]", function()
  start()
  is_broken = { true, true, true }
  c:run_for(20000)
  c:crash(c:leader().id)
  c:wait_leader()
  c:run_for(300)
  expect_error(true, 15)
end)

t.it("remains an error on the former leader for a moment [slow]", function()
  start()
  is_broken = { true, true, true }
  c:run_for(15000)
  local former = c:leader()
  t.ok(c:transfer())
  for _, is_reported in ipairs { true, false } do
    c:run_for(is_reported and 500 or 2500)
    local codes = {}
    for _, problem in ipairs(former:status().problems) do
      codes[problem.code] = true
    end
    t.eq(codes.leader_work_failed or false, is_reported)
  end
end)

-- Returns the nodes that have recorded a resolution, as a set.
local function list_resolved()
  local nodes = {}
  local reply = t.ok(c:leader():eval 'return require("moonkeeper.core").request "events"')
  for _, event in ipairs(reply.events) do
    if event.kind == "problem_resolved" and event.app == "poster" then
      for _, node in ipairs(event.nodes) do
        nodes[node] = true
      end
    end
  end
  return nodes
end

-- Lets the work fail on two leaders in turn. Returns the first, which holds back its resolution.
local function fail_on_two_leaders()
  start({}, { event_history = true })
  is_broken = { true, true, true }
  c:run_for(15000)
  local former = c:leader()
  t.ok(c:transfer())
  c:run_for(20000)
  t.eq(list_resolved(), {})
  return former
end

t.it("is not resolved in the history until it works on some leader [slow]", function()
  local former = fail_on_two_leaders()
  is_broken = {}
  c:run_for(30000)
  t.eq(find_error(), nil)
  t.ok(list_resolved()["n" .. former.id])
end, LONG)

t.it("is resolved in the history when its app is removed [slow]", function()
  local former = fail_on_two_leaders()
  t.ok(c:remove_app "poster")
  c:run_until(function()
    return list_resolved()["n" .. former.id] and list_resolved()[tostring(c:leader())]
  end, 20000, "both leaders record the resolution")
  t.eq(find_error(), nil)
end, LONG)

t.it("returns to a node whose drain is not complete", function()
  local leader = start()
  for id = 1, 3 do
    is_broken[id] = id ~= leader.id
  end
  t.err("rejected", c:drain(leader.id, 60000))
  c:run_for(25000)
  t.eq({ c:leader().id, find_error() }, { leader.id })
end)

t.it("does not return to a drained node when the drain is repeated", function()
  local leader = start()
  t.ok(c:drain(leader.id))
  for id = 1, 3 do
    is_broken[id] = id ~= leader.id
  end
  c:drain(leader.id, 0)
  c:run_for(25000)
  t.ne(c:leader().id, leader.id)
end)

local FLAKY = "mk.while_leader('flaky', function() mk.exec.run({ 'flaky' }, { check = true }) end)"
local FLAKY_AND_SLOW = FLAKY
  .. [[
  local function work() mk.exec.run({ "slow" }, { stop_ms = 20000 }) end
  mk.while_leader("slow", work, { grace_ms = 20000 })]]

local function deploy_source(source, is_awaited)
  local opts = { config = { source = source }, trial_ms = 0, wait = is_awaited }
  t.ok(c:deploy("app", "tests/scenarios/scripts/source.lua", opts))
end

-- The failure becomes 10 s old while the last deployment waits for the work "slow" to stop.
for name, first in pairs { ["this"] = FLAKY_AND_SLOW, ["an earlier"] = FLAKY } do
  t.it(("that failed once in %s version is no error after a stop [slow]"):format(name), function()
    c = t.cluster { n = 1 }
    c:allow_errors "flaky failed"
    c:program("flaky", { run_ms = 10, code = 1 })
    c:program("slow", { stop_ms = 15000 })
    c:start()
    deploy_source(first, true)
    c:run_for(100)
    c:program("flaky", {})
    if first == FLAKY then
      deploy_source(FLAKY_AND_SLOW, true)
    end
    c:run_for(2000)
    t.eq({ #c:programs "flaky", #c:programs "slow" }, { 2, 1 })
    deploy_source(FLAKY, false)
    for _ = 1, 20 do
      c:run_for(1000)
      t.eq(find_error(), nil)
    end
  end)
end
