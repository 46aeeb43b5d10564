-- The persistence, voting and term rules in Figure 2 of the Raft paper. The lab_*.lua scenarios
-- test the same rules under faults.
local t = require "moonkeeper.test"
local lab = require "lib.lab"

local BOTH = { modes = { "sim", "real" }, seeds = 20, timeout_ms = 120000 }

t.describe("a Raft node (Figure 2)", function()
  t.it("keeps its term, its vote and its log when it is killed [slow]", function(mode)
    local c <close> = t.cluster { n = 3, mode = mode, prevote = false }
    c:start()
    -- Without pre-vote, a node that the leader has not reached yet can force another election.
    lab.commit(c, "first", 3)
    local leader = c:wait_leader()
    local index = t.ok(leader:submit "kept")
    c:run_until(function()
      for _, peer in ipairs(leader:status().peers) do
        if peer.match < index then
          return false
        end
      end
      return lab.committed(c, index) == 3
    end, 5000, "both followers acknowledge the entry")
    local votes, term = {}, leader:log(index).term
    -- Read all votes first. The leader's crash starts an election whose term may not become
    -- durable.
    for id = 1, 3 do
      votes[id] = c:node(id):vote()
    end
    c:partition({ 1 }, { 2 }, { 3 })
    for id = 1, 3 do
      c:crash(id)
    end
    for id = 1, 3 do
      c:start(id)
      local vote = c:node(id):vote()
      t.ge(vote.term, votes[id].term)
      if vote.term == votes[id].term then
        t.eq(vote.voted_for, votes[id].voted_for)
      end
      -- An entry can commit before it is durable on the leader.
      local entry = c:node(id):log(index)
      if id ~= leader.id or entry then
        t.eq(entry.term, term)
      end
    end
    c:heal()
    lab.commit(c, "and more", 3)
    t.eq(select(3, c:committed(index)), "kept")
    c:check()
  end, BOTH)

  t.it("votes only for a log that is at least as up to date as its own", function(mode)
    local c <close> = t.cluster {
      n = 3,
      mode = mode,
      prevote = false,
      logs = { { 1, 1, 2 }, { 1, 1, 2 }, { 1, 1, 1, 1 } },
    }
    c:drop(nil, nil, 1, { type = "vote" })
    c:drop(3, nil, 0, { type = "vote" }) -- Only n3, with a longer but older log, can request votes.
    c:start()
    c:run_until(function()
      return #c:events { name = "election_started", node = 3 } >= 5
    end, 20000, "n3 starts five elections")
    t.eq(c:events { name = "leader_elected" }, {})
    c:heal()
    t.ne(c:wait_leader(20000).id, 3)
    c:check()
  end, BOTH)

  t.it("steps down on a higher term and discards uncommitted entries", function(mode)
    local c <close> = t.cluster { n = 3, mode = mode, check_quorum = false }
    c:start()
    local old = c:wait_leader()
    c:isolate(old.id)
    t.ok(old:submit "alone")
    local others = {}
    for id = 1, 3 do
      if id ~= old.id then
        others[#others + 1] = id
      end
    end
    local new = c:wait_leader(5000, { among = others })
    t.eq(old:role(), "leader") -- The isolated leader has not seen the new term.
    t.lt(old:term(), new:term())
    c:connect(old.id)
    c:run_until(function()
      return old:role() == "follower" and old:term() == new:term()
    end, 10000)
    local index = t.ok(new:submit "together")
    c:run_until(function()
      return lab.committed(c, index) == 3
    end, 5000, "all nodes apply the entry")
    for at = 1, index do
      t.ne(old:log(at).bytes, "alone")
    end
    c:check()
  end, BOTH)

  t.it("reports its term and role", function(mode)
    local c <close> = t.cluster { n = 3, mode = mode }
    c:start()
    local leader = c:wait_leader()
    c:run_until(function()
      for id = 1, 3 do
        local status = c:node(id):status()
        local role = id == leader.id and "leader" or "follower"
        if status.role ~= role or status.leader ~= tostring(leader) then
          return false
        end
        if status.term ~= leader:term() then
          return false
        end
      end
      return true
    end, 5000, "all nodes report the same leader and term")
  end, BOTH)

  t.it("transfers leadership on shutdown and is unreachable afterward", function(mode)
    local c <close> = t.cluster { n = 3, mode = mode }
    c:start()
    local old = c:wait_leader()
    t.ok(c:propose("kv", "set", { key = "a", value = 1 }))
    c:stop(old.id)
    t.ok(not old:alive())
    t.err("unreachable", old:status())
    t.err("unreachable", old:propose("kv", "set", { key = "a", value = 2 }))
    local new = c:wait_leader()
    t.ne(new.id, old.id)
    t.eq(t.ok(new:query("kv", "get", { key = "a" })).value, 1)
    c:start(old.id)
    c:run_until(function()
      return old:leader() == new
    end, 5000, "the old leader rejoins")
    c:check()
  end, BOTH)
end)
