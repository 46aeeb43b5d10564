-- A healthy majority keeps committing, whichever type of message the others cannot send or receive.
local t = require "moonkeeper.test"

t.requires "sim"

local RECOVERY_MS = 15000
local TYPES = {
  "vote",
  "vote_reply",
  "append",
  "append_reply",
  "snapshot",
  "snapshot_reply",
  "timeout_now",
  "other",
  "requests",
  "replies",
  "all",
}

-- A node that cannot forward commands fails them, so the client tries each node in turn.
local function wait_for_commit(c)
  local id = 0
  c:run_until(function()
    id = id % 3 + 1
    return c:node(id):propose("kv", "set", { key = "k", value = id }, { timeout_ms = 300 })
  end, RECOVERY_MS, "a command commits")
end

for _, type in ipairs(TYPES) do
  for _, direction in ipairs { "to", "from" } do
    local function drop(c, id)
      if direction == "to" then
        c:drop(nil, id, 1, { type = type })
      else
        c:drop(id, nil, 1, { type = type })
      end
    end

    local title = ("the cluster commits without messages of type %s %s"):format(type, direction)
    t.describe(type == "append_reply" and title or title .. " [slow]", function()
      t.it("the leader", function()
        local c <close> = t.cluster {}
        c:start()
        wait_for_commit(c)
        drop(c, c:wait_leader().id)
        wait_for_commit(c)
        c:heal()
      end, { seeds = 3 })

      -- After a crash, the follower with the highest ID campaigns first.
      t.it("the first candidate of an election", function()
        local c <close> = t.cluster {}
        c:start()
        wait_for_commit(c)
        local leader = c:wait_leader().id
        drop(c, leader == 3 and 2 or 3)
        c:crash(leader)
        c:restart(leader)
        wait_for_commit(c)
        c:heal()
      end, { seeds = 3 })
    end)
  end
end

t.it("the cluster commits after two nodes that cannot send appends depose each other", function()
  local c <close> = t.cluster { n = 5 }
  c:start()
  wait_for_commit(c)
  local first = c:wait_leader()
  local second = c:node(first.id % 5 + 1)
  -- The healthy nodes cannot campaign until the faulty ones have won three elections.
  local function drop_requests_of_healthy_nodes(probability)
    for i = 1, 3 do
      c:drop((second.id + i - 1) % 5 + 1, nil, probability, { type = "vote" })
    end
  end
  drop_requests_of_healthy_nodes(1)
  c:drop(first.id, nil, 1, { type = "append" })
  c:drop(second.id, nil, 1, { type = "append" })
  local term = first:term()
  c:run_until(function()
    return second:term() >= term + 3
  end, RECOVERY_MS, "three elections")
  drop_requests_of_healthy_nodes(0)
  wait_for_commit(c)
  c:heal()
end, { seeds = 3 })
