-- Membership changes, including the known counterexample to naive single-server changes.
local t = require "moonkeeper.test"
local lab = require "lib.lab"

local SEEDS = { seeds = 20, modes = { "sim" } }
local REAL_TOO = { seeds = 20, modes = { "sim", "real" } }

local function names(members)
  local list = {}
  for _, member in ipairs(members) do
    list[#list + 1] = member.id .. (member.voter and "" or "?")
  end
  table.sort(list)
  return table.concat(list, " ")
end

t.describe("members", function()
  t.it("a joining node catches up under a leader that is not an initial member", function(mode)
    local c <close> = t.cluster { n = 1, spares = 8, mode = mode }
    c:start()
    c:wait_leader()
    for id = 2, 9 do
      t.ok(c:add(id, { timeout_ms = 20000 }))
      if id == 3 then
        t.ok(c:transfer(2))
      end
      c:run_for(300)
    end
    t.ok(c:transfer(1)) -- lab.commit() submits only to initial members.
    lab.commit(c, "on all nodes", 9)
  end, { seeds = 10, modes = { "sim" } })

  t.it("a spare node is added as a learner and promoted, and a voter is removed", function(mode)
    local c <close> = t.cluster { n = 3, spares = 1, mode = mode }
    c:start()
    c:wait_leader()
    lab.commit(c, "before", 3)
    t.eq(names(t.ok(c:add(4, { voter = false }))), "n1 n2 n3 n4?")
    lab.commit(c, "with a learner", 4)
    t.eq(names(t.ok(c:add(4))), "n1 n2 n3 n4")
    local leader = c:leader()
    local gone = leader.id % 3 + 1
    t.ok(c:remove(gone))
    lab.commit(c, "without", 3)
    t.ok(c:remove(gone)) -- Removal is idempotent, so a client can retry after a lost reply.
    c:check()
  end, REAL_TOO)

  -- C = {1,2,3,4}. Leader S1 promotes S5, but the entry reaches only S5. S2 wins the next term and
  -- tries to remove S1 with only S3's acknowledgment. If that entry were committed, S1 could win
  -- with the votes of {1,4,5} and overwrite the removal. S2 must therefore first commit an entry in
  -- its own term, which requires three of the four nodes.
  t.it("a new leader defers changes until it has committed an entry in its term", function(mode)
    local c <close> = t.cluster {
      n = 4,
      spares = 1,
      mode = mode,
      prevote = false,
      check_quorum = false,
      election_ms = { 150, 170 },
      heartbeat_ms = 50,
    }
    local function only_candidate(id)
      c:drop(nil, nil, 1, { type = "vote" })
      c:drop(id, nil, 0, { type = "vote" })
    end
    only_candidate(1)
    c:start()
    t.eq(c:wait_leader(30000).id, 1)
    t.ok(c:add(5, { voter = false }))
    lab.commit(c, "common", 5)

    c:partition({ 1, 5 }, { 2, 3, 4 })
    local index = c:node(1):last_index()
    t.err("outcome_unknown", c:add(5, { timeout_ms = 300 }))
    t.gt(c:node(5):last_index(), index)
    t.eq(c:node(4):last_index(), index)

    only_candidate(2)
    c:drop(2, 4, 1, { type = "append" })
    c:run_until(function()
      return c:node(2):role() == "leader"
    end, 30000, "S2 leads")
    t.err("timeout", c:remove(1, { timeout_ms = 1000 }))

    c:partition({ 1, 4, 5 }, { 2, 3 })
    only_candidate(1)
    t.eq(c:wait_leader(30000, { among = { 1, 4, 5 } }).id, 1)
    c:heal()
    lab.commit(c, "in the end", 5)
    c:check()
  end, SEEDS)
end)

t.it("the drain record of a removal ends with its lease or with the member", function()
  local c <close> = t.cluster { n = 3 }
  c:start()
  c:wait_leader()
  t.ok(c:transfer(1))
  local function drain(id, lease)
    local key = ("mk.control/node/%s/drain"):format(id)
    local record = { state = "draining", is_removal = true, lease = lease }
    t.ok(c:propose("kv", "set", { key = key, value = record }))
    return function()
      return t.ok(c:query("kv", "get", { key = key }, { read = "local" })).value ~= nil
    end
  end
  local is_n2_draining = drain("n2", t.ok(c:propose("kv", "lease_grant", { ttl_ms = 3000 })).id)
  local is_n3_draining = drain "n3"
  c:run_for(2000)
  t.ok(is_n2_draining())
  c:run_for(3000)
  t.ok(not is_n2_draining())
  t.ok(is_n3_draining())
  t.ok(c:remove(3))
  c:run_for(1500)
  t.ok(not is_n3_draining())
end, { modes = { "sim" } })
