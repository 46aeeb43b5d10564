-- Election results: each node is notified once, and requests from old terms are rejected.
local t = require "moonkeeper.test"

local BOTH = { modes = { "sim", "real" }, seeds = 20, timeout_ms = 120000 }

t.describe("an election", function()
  -- Checks that every node receives leader_elected, that the event repeats only after leader_lost,
  -- and that each term has one leader. Returns the leader.
  local function check_notified_once(c, nodes, since_ms)
    local function elected_events()
      return c:events { name = "leader_elected", since_ms = since_ms }
    end
    local leader
    local function all_know()
      leader = c:leader()
      local know = {}
      for _, event in ipairs(leader and elected_events() or {}) do
        if event.leader_id == tostring(leader) and event.term == leader:term() then
          know[event.node] = true
        end
      end
      for _, node in ipairs(nodes) do
        if not know[node.id] then
          return false
        end
      end
      return true
    end
    c:run_until(all_know, 10000, "every node receives leader_elected")
    c:run_for(1000)
    local received, lost, of_term = {}, {}, {}
    for _, event in ipairs(c:events { name = "leader_lost", since_ms = since_ms }) do
      local key = ("n%d in term %d"):format(event.node, event.term)
      lost[key] = (lost[key] or 0) + 1
    end
    for _, event in ipairs(elected_events()) do
      local key = ("n%d in term %d"):format(event.node, event.term)
      received[key] = (received[key] or 0) + 1
      t.le(received[key], 1 + (lost[key] or 0), key .. " received a duplicate event")
      of_term[event.term] = of_term[event.term] or event.leader_id
      t.eq(event.leader_id, of_term[event.term])
      t.eq(event.is_self, event.leader_id == "n" .. event.node)
    end
    return leader
  end

  for _, n in ipairs { 3, 5 } do
    t.it(("is reported once on each of %d nodes, with the same leader"):format(n), function(mode)
      local c <close> = t.cluster { n = n, mode = mode }
      c:start()
      local first = check_notified_once(c, c:nodes(), 0)
      local mark = c:now_ms()
      c:crash(first.id)
      local others = {}
      for _, node in ipairs(c:nodes()) do
        if node.id ~= first.id then
          others[#others + 1] = node
        end
      end
      check_notified_once(c, others, mark)
    end, BOTH)
  end

  t.it("does not start while heartbeats arrive", function(mode)
    local c <close> = t.cluster { n = 3, mode = mode, prevote = false }
    c:start()
    check_notified_once(c, c:nodes(), 0)
    local mark = c:now_ms()
    c:run_for(3000) -- several election timeouts
    t.eq(c:events { name = "election_started", since_ms = mark }, {})
    t.eq(c:events { name = "leader_elected", since_ms = mark }, {})
  end, BOTH)

  t.it("is not affected by a stale leader, which adopts the new term", function(mode)
    local c <close> = t.cluster { n = 3, mode = mode, prevote = false }
    c:start()
    local old = c:wait_leader()
    c:pause(old.id) -- When the node resumes, it still considers itself the leader.
    local others = {}
    for id = 1, 3 do
      if id ~= old.id then
        others[#others + 1] = id
      end
    end
    local new = c:wait_leader(5000, { among = others })
    local mark = c:now_ms()
    c:resume(old.id)
    c:run_until(function()
      return old:role() == "follower" and old:term() >= new:term()
    end, 5000)
    for _, event in ipairs(c:events { name = "leader_elected", since_ms = mark }) do
      t.ge(event.term, new:term())
    end
    c:check()
  end, BOTH)
end)
