-- Basic Raft behavior on two, three and five nodes, in simulation and on real processes.
local t = require "moonkeeper.test"

local BOTH = { modes = { "sim", "real" }, seeds = 20, timeout_ms = 120000 }

-- Submits value and waits until at least `least` nodes have applied it, retrying after a leader
-- change. Returns its log index.
local function commit_value(c, value, least)
  local end_ms = c:now_ms() + 10000
  repeat
    local index = c:submit(value, { timeout_ms = 5000 })
    local retry_ms = c:now_ms() + 2000
    while index and c:now_ms() < retry_ms do
      local count, _, bytes = c:committed(index)
      if count >= least and bytes == value then
        return index
      end
      if count > 0 and bytes ~= value then
        break -- overwritten by another leader
      end
      c:run_for(10)
    end
  until c:now_ms() > end_ms
  t.fail(("%s was not applied by %d nodes within 10 s"):format(value, least))
end

-- Returns the node `steps` positions after this node, wrapping around.
local function next_node(c, node, steps)
  return c:node((node.id - 1 + steps) % c.n + 1)
end

local function has_no_leader(c, among)
  return c:leader { among = among } == nil
end

local function follows(node, leader)
  local known = node:leader()
  return known and known.id == leader.id and node:term() == leader:term()
end

t.describe("two nodes", function()
  local function start_two_nodes(mode, options)
    options.n, options.mode = 2, mode
    options.heartbeat_ms, options.election_ms = 1000, { 1500, 5000 }
    local c = t.cluster(options)
    c:start()
    return c
  end

  t.it(
    "start as followers, elect a leader and exchange heartbeats at the configured interval",
    function(mode)
      local c <close> = start_two_nodes(mode, { prevote = false })
      local function role(id)
        return c:node(id):role()
      end
      local function is_bootstrapped()
        return role(1) ~= "learner" and role(2) ~= "learner"
      end
      c:run_until(is_bootstrapped, 1000, "bootstrap completes")
      if mode ~= "real" then -- A real node may start an election before it is queried.
        t.eq(role(1), "follower")
        t.eq(role(2), "follower")
      end
      local leader = c:wait_leader(15000)
      t.gt(#c:events { name = "election_started", node = leader.id }, 0)
      c:run_until(function()
        return follows(next_node(c, leader, 1), leader)
      end, 2000)
      local before = c:rpcs { node = leader.id, type = "append" }
      c:run_for(5000)
      local heartbeats = c:rpcs { node = leader.id, type = "append" } - before
      t.ge(heartbeats, 4)
      t.le(heartbeats, 7)
    end,
    BOTH
  )

  t.it("without check-quorum, the leader keeps its term while its follower restarts", function(mode)
    local c <close> = start_two_nodes(mode, { prevote = false, check_quorum = false })
    local leader = c:wait_leader(15000)
    local follower, term = next_node(c, leader, 1), leader:term()
    c:run_until(function()
      return follows(follower, leader)
    end, 2000)
    c:crash(follower.id)
    c:run_for(6000)
    t.eq(leader:role(), "leader")
    t.eq(leader:term(), term)
    c:restart(follower.id)
    t.eq(follower:vote().term, term)
    c:run_until(function()
      return follows(follower, leader)
    end, 2500)
    t.eq(leader:term(), term)
    c:check()
  end, BOTH)

  t.it("with check-quorum, a leader without its follower steps down", function(mode)
    local c <close> = start_two_nodes(mode, {})
    local leader = c:wait_leader(15000)
    c:crash(next_node(c, leader, 1).id)
    c:run_until(function()
      return leader:role() ~= "leader"
    end, 11000)
    t.eq(#c:events { name = "leader_elected", node = leader.id, since_ms = c:now_ms() }, 0)
  end, BOTH)

  t.it("with pre-vote, a lone survivor keeps its term until the other node returns", function(mode)
    local c <close> = start_two_nodes(mode, { prevote = true })
    local old = c:wait_leader(15000)
    local survivor = next_node(c, old, 1)
    c:run_until(function()
      return follows(survivor, old)
    end, 2000)
    local term = survivor:term()
    c:crash(old.id)
    c:run_for(12000)
    t.eq(survivor:term(), term)
    t.ok(has_no_leader(c))
    c:restart(old.id)
    t.gt(c:wait_leader(15000):term(), term)
    c:check()
  end, BOTH)

  t.it("without pre-vote, a lone survivor increases its term but is never elected", function(mode)
    local c <close> = start_two_nodes(mode, { prevote = false })
    local old = c:wait_leader(15000)
    local survivor, term = next_node(c, old, 1), old:term()
    local mark = c:now_ms()
    c:crash(old.id)
    c:run_for(12000)
    t.ge(survivor:term(), term + 2)
    t.eq(#c:events { name = "leader_elected", since_ms = mark }, 0)
    c:restart(old.id)
    t.gt(c:wait_leader(15000):term(), term + 2)
    c:check()
  end, BOTH)
end)

t.describe("three nodes", function()
  local function start_three_nodes(mode)
    local c = t.cluster { n = 3, mode = mode }
    c:start()
    return c
  end

  t.it("elect a leader that remains stable", function(mode)
    local c <close> = start_three_nodes(mode)
    local leader = c:wait_leader()
    local term = leader:term()
    t.ge(term, 1)
    c:run_until(function()
      return follows(next_node(c, leader, 1), leader) and follows(next_node(c, leader, 2), leader)
    end, 2000)
    c:run_for(2000)
    t.eq(c:leader().id, leader.id)
    for _, node in ipairs(c:nodes()) do
      t.eq(node:term(), term)
    end
  end, BOTH)

  t.it("replace an isolated leader, and elect no leader without a majority", function(mode)
    local c <close> = start_three_nodes(mode)
    local first = c:wait_leader()
    c:isolate(first.id)
    local rest = { next_node(c, first, 1).id, next_node(c, first, 2).id }
    local second = c:wait_leader(5000, { among = rest })
    c:connect(first.id)
    c:run_until(function()
      return follows(first, c:leader() or second)
    end, 6000)
    second = c:wait_leader()
    c:isolate(second.id)
    c:isolate(next_node(c, second, 1).id)
    c:run_until(function()
      return has_no_leader(c)
    end, 3000)
    c:run_for(2000)
    t.ok(has_no_leader(c))
    c:connect(next_node(c, second, 1).id)
    c:wait_leader(6000)
    c:connect(second.id)
    c:wait_leader(6000)
    c:check()
  end, BOTH)

  t.it("commit commands at consecutive indexes", function(mode)
    local c <close> = start_three_nodes(mode)
    c:wait_leader()
    -- The leader raises the cluster version when it has reached all members.
    commit_value(c, "0", 3)
    local last = commit_value(c, "100", 3)
    for i = 2, 4 do
      t.eq((c:committed(last + 1)), 0)
      local index = commit_value(c, tostring(100 * i), 3)
      t.eq(index, last + 1)
      last = index
    end
    c:check()
  end, BOTH)

  t.it("commit entries when one follower is isolated, but not when both are", function(mode)
    local c <close> = start_three_nodes(mode)
    commit_value(c, "101", 3)
    local leader = c:leader()
    c:isolate(next_node(c, leader, 1).id)
    commit_value(c, "102", 2)
    commit_value(c, "103", 2)
    leader = c:wait_leader()
    for id = 1, 3 do
      if id ~= leader.id then
        c:isolate(id)
      end
    end
    local index = t.ok(leader:submit("104"))
    c:run_for(2000)
    local _, _, bytes = c:committed(index)
    t.ne(bytes, "104")
    c:heal()
    commit_value(c, "105", 3)
    c:check()
  end, BOTH)

  t.it("commit after losing one leader, but not after losing two", function(mode)
    local c <close> = start_three_nodes(mode)
    commit_value(c, "101", 3)
    c:isolate(c:leader().id)
    commit_value(c, "102", 2)
    commit_value(c, "103", 2)
    c:isolate(c:leader().id)
    local accepted = {}
    for _, node in ipairs(c:nodes()) do
      accepted[#accepted + 1] = node:submit("104")
    end
    c:run_for(2000)
    for _, index in ipairs(accepted) do
      local _, _, bytes = c:committed(index)
      t.ne(bytes, "104")
    end
    c:heal()
    commit_value(c, "105", 3)
    c:check()
  end, BOTH)

  t.it("bring a reconnected follower up to date", function(mode)
    local c <close> = start_three_nodes(mode)
    commit_value(c, "101", 3)
    local lost = next_node(c, c:leader(), 1)
    c:isolate(lost.id)
    for i = 102, 105 do
      commit_value(c, tostring(i), 2)
    end
    c:connect(lost.id)
    commit_value(c, "106", 3)
    commit_value(c, "107", 3)
    c:check()
  end, BOTH)

  t.it("exclude a follower with a wiped disk until it is added again", function(mode)
    local c <close> = t.cluster { n = 3, mode = mode }
    c:start()
    local leader = c:wait_leader()
    t.ok(c:propose("kv", "set", { key = "x", value = 1 }))
    local wiped = leader.id % 3 + 1
    t.match(tostring(select(2, pcall(c.wipe, c, wiped))), "node is running")
    c:crash(wiped, { host = true })
    c:wipe(wiped)
    c:restart(wiped)
    c:run_for(2000)
    t.match(c:node(wiped):status().wait_reason, "members replace")
    t.eq(c:leader(), leader)
    t.ok(c:propose("kv", "set", { key = "x", value = 2 }))
    t.ok(c:remove(wiped))
    t.ok(c:add(wiped, { timeout_ms = 10000 }))
    c:run_until(function()
      return c:node(wiped):role() == "follower"
    end, 5000, "promotion to voter")
    c:check()
  end, BOTH)

  t.it("discard the uncommitted entries of an isolated leader", function(mode)
    local c <close> = start_three_nodes(mode)
    commit_value(c, "101", 3)
    local first = c:leader()
    c:isolate(first.id)
    for i = 102, 104 do
      t.ok(first:submit(i .. " of the failed leader"))
    end
    local index = commit_value(c, "103", 2)
    local second = c:wait_leader(5000)
    t.ne(second.id, first.id)
    c:isolate(second.id)
    c:connect(first.id)
    commit_value(c, "104", 2)
    c:connect(second.id)
    commit_value(c, "105", 3)
    local _, _, bytes = c:committed(index)
    t.eq(bytes, "103")
    c:check()
  end, BOTH)

  t.it("keep committed entries when all nodes crash", function(mode)
    local c <close> = start_three_nodes(mode)
    local index = commit_value(c, "101", 3)
    t.ok(c:propose("kv", "set", { key = "a", value = "kept" }))
    for id = 1, 3 do
      c:crash(id, { host = id == 2 })
    end
    c:start()
    commit_value(c, "102", 3)
    local _, _, bytes = c:committed(index)
    t.eq(bytes, "101")
    t.eq(t.ok(c:query("kv", "get", { key = "a" })).value, "kept")
    c:check()
  end, BOTH)
end)

t.describe("five nodes", function()
  t.it("tolerate a process crash and a host failure at the same time [slow]", function(mode)
    local c <close> = t.cluster { n = 5, mode = mode }
    c:start()
    commit_value(c, "201", 5)
    local leader = c:leader()
    local second = next_node(c, leader, 2)
    c:crash(leader.id)
    c:crash(second.id, { host = true })
    commit_value(c, "202", 3)
    c:restart(leader.id)
    c:restart(second.id)
    commit_value(c, "203", 5)
    c:check()
  end, BOTH)

  t.it("replace a paused leader, which resumes as a follower", function(mode)
    local c <close> = t.cluster { n = 5, mode = mode }
    c:start()
    local first = c:wait_leader()
    local others = {}
    for id = 1, 5 do
      if id ~= first.id then
        others[#others + 1] = id
      end
    end
    c:pause(first.id)
    local second = c:wait_leader(5000, { among = others })
    t.ok(second:propose("kv", "set", { key = "x", value = 1 }))
    c:resume(first.id)
    c:run_until(function()
      return first:role() == "follower"
    end, 3000)
    t.eq(t.ok(first:query("kv", "get", { key = "x" })).value, 1)
    c:check()
  end, BOTH)
end)

t.describe("a partition", function()
  t.it("can leave a node connected to both sides", function(mode)
    local c <close> = t.cluster { n = 3, mode = mode }
    c:start()
    local leader = c:wait_leader()
    local middle, other = leader.id % 3 + 1, (leader.id + 1) % 3 + 1
    local here, there = { leader.id, middle }, { middle, other }
    for _, groups in ipairs { { here, there }, { there, here } } do
      c:partition(table.unpack(groups))
      c:run_for(1000)
      t.ok(c:node(middle):propose("kv", "set", { key = "x", value = 1 }))
      t.eq(c:leader(), leader)
      t.lt(c:node(other):last_applied(), leader:last_applied())
    end
  end, { modes = { "sim" }, seeds = 10 })
end)

t.describe("a cluster", function()
  t.it("has settled when the first leader is reported", function(mode)
    local c <close> = t.cluster {
      n = 3,
      mode = mode,
      election_ms = { 10000, 11000 },
      scripts = { "tests/scenarios/scripts/slow_start.lua" },
    }
    c:start()
    local leader = c:wait_leader(30000)
    for _, node in ipairs(c:nodes()) do
      t.ok(follows(node, leader))
      t.eq(node:status().apps[1].state, "running")
    end
  end, { modes = { "real" } })

  t.it("reports the cause of a startup failure", function(mode)
    local c <close> =
      t.cluster { n = 1, mode = mode, scripts = { "tests/scenarios/scripts/nowhere.lua" } }
    local started, message = pcall(c.start, c)
    t.eq(started, false)
    t.match(tostring(message), "nowhere.lua")
  end, { modes = { "real" } })
end)

t.describe("a node", function()
  t.it("evaluates Lua code and reports its errors", function(mode)
    local c <close> = t.cluster { n = 3, mode = mode }
    c:start()
    local leader = c:wait_leader()
    t.eq(leader:eval("return 1 + ...", 41), 42)
    t.eq(leader:eval("mk.task.sleep(20) return mk.raft.is_leader()"), true)
    t.ok(leader:eval("return mk.raft.propose('kv', 'set', { key = 'a', value = ... })", "b"))
    t.eq(leader:eval("return mk.raft.query('kv', 'get', { key = 'a' })").value, "b")
    local result, err = leader:eval("error('not today')")
    t.eq(result, nil)
    t.match(tostring(err), "not today")
  end, BOTH)

  t.it("preserves nil values and errors in eval results", function(mode)
    local c <close> = t.cluster { n = 1, mode = mode }
    c:start()
    local leader = c:wait_leader()
    t.eq(table.pack(leader:eval "return nil, false, nil, 4, nil"), { n = 5, [2] = false, [4] = 4 })
    t.eq(table.pack(leader:eval("return select('#', ...), ...", nil, 2, nil)), { n = 4, 3, nil, 2 })
    t.err("conflict", leader:eval "return mk.kv.set('x', 1, { if_version = 5 })")
    local passed, message = pcall(t.ok, leader:eval "return mk.kv.set('x', 1, { if_version = 5 })")
    t.eq(passed, false)
    t.match(tostring(message), "basics.lua:%d+: .*version")
    t.eq(pcall(t.ok, leader:eval("return { ... }", nil)[1]), false, "t.ok rejects null")
  end, BOTH)

  t.it("starts from a preset log and repairs conflicting follower logs", function(mode)
    local c <close> = t.cluster {
      n = 3,
      mode = mode,
      logs = { { 1, 1, 2, 2 }, { 1, 1, 2, 2, 3, 3 }, { 1, 1, 4 } },
    }
    c:start(1)
    c:start(3)
    local leader = c:wait_leader()
    t.eq(leader.id, 3)
    local index = commit_value(c, "new", 2)
    c:start(2)
    c:run_until(function()
      return c:node(2):last_applied() >= index
    end, 5000)
    for at = 1, index do
      t.eq(c:node(2):log(at).term, leader:log(at).term)
    end
    c:check()
  end, BOTH)
end)
