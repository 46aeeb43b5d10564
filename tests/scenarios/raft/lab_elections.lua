-- Leader election with disconnected nodes, and message counts.
local t = require "moonkeeper.test"
local lab = require "lib.lab"

local SEEDS = 20

t.describe("leader election", function()
  t.it("the first leader remains the leader when there are no faults", function()
    local c <close> = lab.cluster(3)
    lab.check_one_leader(c)
    c:run_until(function()
      return (pcall(lab.check_same_term, c))
    end, 1000, "all terms match")
    local term = lab.check_same_term(c)
    t.ge(term, 1)
    c:run_for(2000)
    t.eq(lab.check_same_term(c), term)
    lab.check_one_leader(c)
  end, { modes = { "sim" }, seeds = SEEDS })

  t.it("an isolated leader is replaced only if a majority is connected", function()
    local c <close> = lab.cluster(3)
    local first = lab.check_one_leader(c)
    lab.disconnect(c, first.id)
    t.ne(lab.check_one_leader(c).id, first.id)
    lab.connect(c, first.id)
    local second = lab.check_one_leader(c)
    lab.disconnect(c, second.id, lab.after(c, second.id, 1))
    c:run_for(1000)
    lab.check_no_leader(c)
    lab.connect(c, lab.after(c, second.id, 1))
    lab.check_one_leader(c)
    lab.connect(c, second.id)
    lab.check_one_leader(c)
  end, { modes = { "sim" }, seeds = SEEDS })

  t.it("seven nodes elect a leader while any three are isolated [slow]", function()
    local c <close> = lab.cluster(7)
    lab.check_one_leader(c)
    for _ = 1, 9 do
      local cut = {}
      while #cut < 3 do
        local id = math.random(7)
        if not c:is_isolated(id) then
          lab.disconnect(c, id)
          cut[#cut + 1] = id
        end
      end
      lab.check_one_leader(c)
      lab.connect(c, table.unpack(cut))
    end
    lab.check_one_leader(c)
  end, { modes = { "sim" }, seeds = SEEDS })

  t.it("message counts are bounded during election, replication and idle time", function()
    local c <close> = lab.cluster(3)
    local leader = lab.check_one_leader(c)
    local elected = c:rpcs {}
    t.ge(elected, 1)
    t.le(elected, 30, "requests to elect the first leader")
    c:run_for(100) -- Let the no-op entry commit.
    local term, before = leader:term(), (c:rpcs {})
    local first
    for i = 1, 10 do
      local index = leader:submit(tostring(i))
      first = first or index
      t.eq(index, first + i - 1)
    end
    c:run_until(function()
      return lab.committed(c, first + 9) == 3
    end, 1000, "all ten applied")
    t.eq(leader:term(), term)
    t.le(c:rpcs {} - before, 42, "requests for ten commands")
    before = c:rpcs {}
    c:run_for(1000)
    t.le(c:rpcs {} - before, 60, "requests in one idle second")
  end, { modes = { "sim" }, seeds = SEEDS })

  t.it("every node receives one leader_elected event per term [slow]", function()
    local c <close> = lab.cluster(5)
    local leader = lab.check_one_leader(c)
    c:run_for(1000)
    local function check_notified_once(winner, term)
      for i = 1, c.n do
        local events = c:events { name = "leader_elected", node = i }
        local last = events[#events]
        t.ok(last, "n" .. i .. " received leader_elected")
        t.eq(last.leader_id, "n" .. winner.id)
        t.eq(last.term, term)
        local seen = {}
        for _, event in ipairs(events) do
          local key = event.term .. " " .. event.leader_id
          t.ok(not seen[key], "n" .. i .. " received a duplicate for " .. key)
          seen[key] = true
        end
      end
    end
    check_notified_once(leader, leader:term())
    c:crash(leader.id, { auto_restart = true })
    c:run_until(function()
      return c:node(leader.id):alive()
    end, 5000, "the node restarts")
    local successor = c:wait_leader(5000)
    c:run_for(1000)
    check_notified_once(successor, successor:term())
  end, { modes = { "sim" }, seeds = SEEDS })
end)
