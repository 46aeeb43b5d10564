-- A node is ready only while it makes progress, and transient delays are not reported as problems.
local t = require "moonkeeper.test"
local notices = require "lib.notices"

local SIM = { modes = { "sim" }, seeds = 3, timeout_ms = 600000 }

-- Like c:run_until, but evaluates the condition less often, because status replies are large.
local function poll(c, condition, timeout_ms, what)
  for _ = 0, timeout_ms, 250 do
    local result = condition()
    if result then
      return result
    end
    c:run_for(250)
  end
  t.fail("timed out waiting for: " .. (what or "the condition"))
end

local function find_problem(node, code)
  for _, problem in ipairs(node:status().problems) do
    if problem.code == code then
      return problem
    end
  end
end

local function wait_problem(node, code)
  return poll(node.cluster, function()
    return find_problem(node, code)
  end, 12000, code)
end

local function wait_healthy(c)
  poll(c, function()
    for _, node in ipairs(c:nodes()) do
      if #node:status().problems > 0 then
        return false
      end
    end
    return true
  end, 20000, "all problems are resolved")
end

-- Starts the cluster and, once it is healthy, returns the leader and the two followers.
local function start(c)
  c:start()
  wait_healthy(c)
  c:run_for(1000)
  local leader = c:wait_leader()
  return leader, c:node(leader.id % 3 + 1), c:node((leader.id + 1) % 3 + 1)
end

local function write(node)
  return node:propose("kv", "set", { key = "k", value = 1 })
end

t.describe("readiness", function()
  t.it("is lost when the disk of an idle node hangs", function()
    local c <close> = t.cluster {}
    local leader, follower = start(c)
    c:disk(follower.id, "stall", { ms = 20000 })
    wait_problem(follower, "disk_stalled")
    t.eq({ leader:status().ready, follower:status().ready }, { true, false })
    wait_healthy(c)
    local events = poll(c, function()
      local found = c:events { name = "health_change" }
      return found[2] and found
    end, 2000)
    t.eq({ #events, events[1].resolved, events[2].resolved }, { 2, false, true })
  end, SIM)

  t.it("is lost on the leader when the disks of both followers hang", function()
    local c <close> = t.cluster {}
    local leader, a, b = start(c)
    c:disk(a.id, "stall", { ms = 30000 })
    c:disk(b.id, "stall", { ms = 30000 })
    wait_problem(leader, "writes_blocked")
    t.err("outcome_unknown", write(leader))
    wait_problem(leader, "commit_stalled")
    wait_healthy(c)
  end, SIM)

  t.it("is lost on a follower that cannot send messages to the leader", function()
    local c <close> = t.cluster {}
    local leader, follower = start(c)
    c:cut(follower.id, leader.id)
    poll(c, function()
      return not follower:status().ready
    end, 6000)
    t.eq(wait_problem(follower, "peer_unreachable").subject, "n" .. leader.id)
    t.ok(leader:status().ready)
    c:heal()
    wait_healthy(c)
  end, SIM)

  t.it("is unaffected by a link failure between two followers, which both report it", function()
    local c <close> = t.cluster {}
    local _, a, b = start(c)
    c:cut(a.id, b.id)
    for _, node in ipairs { a, b } do
      t.eq(wait_problem(node, "peer_unreachable").severity, "error")
      t.ok(node:status().ready)
    end
  end, SIM)

  t.it(
    "is unaffected by high latency, short stalls, pauses and elections, which raise no alert",
    function()
      local c <close> = t.cluster { latency_ms = { 90, 110 } }
      local leader, a, b = start(c)
      local since_ms = c:now_ms()
      for _, node in ipairs { a, b, leader } do
        c:disk(node.id, "stall", { ms = 5000 })
        write(node)
        c:run_for(6000)
        c:pause(node.id)
        c:run_for(400)
        c:resume(node.id)
      end
      t.ok(c:transfer())
      c:run_for(10000)
      t.eq(c:events { name = "health_change", since_ms = since_ms }, {})
    end,
    SIM
  )
end)

t.describe("a node without a leader", function()
  t.it("aborts blocking queries from clients, but not those from scripts", function()
    local c <close> = t.cluster {}
    local leader, follower = start(c)
    local options =
      { read = "local", changed_from = t.ok(write(follower)).version, timeout_ms = 60000 }
    follower:eval(
      [[
      local options = ...
      mk.task.spawn(function() queried = mk.raft.query("kv", "get", { key = "k" }, options).version end)
      mk.task.spawn(function() watched = mk.kv.watch("k"):next().version end)
    ]],
      options
    )
    c:isolate(follower.id)
    local since_ms = c:now_ms()
    t.err("not_leader", follower:query("kv", "get", { key = "k" }, options))
    t.lt(c:now_ms() - since_ms, 5000)
    local version = t.ok(write(leader)).version
    c:heal()
    poll(c, function()
      return follower:eval("queried == watched and watched") == version
    end, 10000)
  end, SIM)

  t.it("fails the health check of the etcd gateway", function()
    local c <close> = t.cluster { scripts = { "bundled:etcd" } }
    local _, follower = start(c)
    t.eq(follower:http("GET", "/health").status, 200)
    c:isolate(follower.id)
    wait_problem(follower, "no_quorum")
    t.eq(follower:http("GET", "/health").status, 503)
  end, SIM)
end)

t.describe("a new member whose log lists replaced voters", function()
  -- Returns a cluster in which n2 has been replaced, and n3 has been removed and wiped.
  local function start_replacement()
    local c = t.cluster {}
    c:start()
    local function remove(id)
      wait_healthy(c)
      t.ok(c:remove(id))
      c:crash(id, { host = true })
      c:wipe(id)
      c:wait_leader()
    end
    remove(2)
    t.ok(c:add(2))
    remove(3)
    return c
  end

  t.it("does not report no_quorum while it waits for the leader's entries", function()
    local c <close> = start_replacement()
    c:drop(nil, 3, 1, { type = "append" })
    t.ok(c:add(3, { voter = false }))
    for _ = 1, 20 do
      t.eq(find_problem(c:node(3), "no_quorum"), nil)
      c:run_for(250)
    end
    t.ok(find_problem(c:node(3), "no_leader"))
    c:crash(2, { host = true })
    t.match(wait_problem(c:node(3), "no_quorum").cause, "only 1 of 2 voters")
    c:restart(2)
    c:heal()
  end, SIM)
end)

t.describe("the impact of a problem", function()
  t.it(
    "is redundancy for an unreachable member, whatever that member's apps report [slow]",
    function()
      local c <close> = t.cluster {}
      c:start()
      local leader = c:wait_leader()
      local follower = c:node(leader.id % 3 + 1)
      follower:eval [[mk.health.report("job", { cause = "failed" })]]
      follower:eval [[mk.health.report("late", { severity = "warning", cause = "late" })]]
      local function list_impacts(node)
        local impacts = {}
        for _, problem in ipairs(node:status().problems) do
          impacts[problem.impact] = true
        end
        return impacts
      end
      c:run_for(3000)
      t.eq(list_impacts(follower), { work = true, none = true })
      c:isolate(follower.id)
      c:run_for(15000)
      t.eq(list_impacts(follower), { redundancy = true, none = true })
      t.eq(list_impacts(leader), { redundancy = true })
    end,
    SIM
  )
end)

t.describe("a script's problem", function()
  t.it("lasts until it is cleared and does not affect readiness", function()
    local c <close> = t.cluster { n = 1 }
    c:start()
    local node = c:wait_leader()
    node:eval [[mk.health.report("job", { severity = "warning", cause = "late" })]]
    node:eval [[mk.health.report("job", { cause = "failed", remedy = "Retry" })]]
    c:run_for(1000)
    t.eq(node:status().problems, {
      {
        code = "app_report",
        severity = "error",
        impact = "work",
        subject = "eval/job",
        cause = 'app "eval": failed',
        remedy = "Retry",
      },
    })
    t.ok(node:status().ready)
    t.eq(
      node:eval [[(pcall(mk.health.report, "job", { severity = "critical", cause = "" }))]],
      false
    )
    node:eval [[mk.health.clear "job"]]
    wait_healthy(c)
  end, SIM)

  t.it("expires even while the script is idle, if an uncaught error caused it", function()
    local c <close> = t.cluster { n = 1 }
    c:start()
    local node = c:wait_leader()
    c:allow_errors "once"
    node:eval [[mk.timer.after(1, function() error "once" end) return nil]]
    wait_problem(node, "script_error")
    c:run_for(180000)
    t.eq(node:status().problems, {})
  end, SIM)
end)

t.describe("notify", function()
  local function wait_notice(c, pattern)
    poll(c, function()
      for _, notice in ipairs(notices.received(c)) do
        if notice.text:find(pattern) then
          return true
        end
      end
    end, 20000, pattern)
  end

  t.it("forwards health changes, even while nothing can be committed [slow]", function(mode)
    local c <close> = notices.cluster(mode, { events = { "health_change" }, resolve_ms = 0 })
    c:http_server(notices.URL, {})
    local _, a, b = start(c)
    a:eval [[mk.health.report("job", { cause = "job failed" })]]
    wait_notice(c, "error: .*job failed")
    a:eval [[mk.health.clear "job"]]
    wait_notice(c, "resolved. The problem was: .*job failed")
    c:disk(a.id, "stall", { ms = 60000 })
    c:disk(b.id, "stall", { ms = 60000 })
    wait_notice(c, "critical: disk has not completed a write")
  end, SIM)
end)
