-- Log replication with disconnected leaders and followers.
local t = require "moonkeeper.test"
local mk = require "moonkeeper"
local lab = require "lib.lab"

local SEEDS = 20

t.describe("log replication", function()
  t.it("entries are applied only after they are committed", function()
    local c <close> = lab.cluster(3)
    lab.check_one_leader(c)
    for i = 1, 3 do
      local next_index = lab.commit(c, "before " .. i, 3) + 1
      t.eq(lab.committed(c, next_index), 0, "applied before it was submitted")
      t.eq(lab.commit(c, 100 * i, 3), next_index)
      t.eq(lab.committed(c, next_index), 3)
    end
  end, { modes = { "sim" }, seeds = SEEDS })

  t.it("each command is sent to each follower once", function()
    local c <close> = lab.cluster(3)
    lab.commit(c, 99, 3)
    local _, _, before = c:rpcs { type = "all" }
    for i = 1, 10 do
      lab.commit(c, ("%04d "):format(i):rep(1000), 3)
    end
    local _, _, after = c:rpcs { type = "all" }
    t.le(after - before, 3 * 10 * 5000 + 50000, "bytes sent")
  end, { modes = { "sim" }, seeds = SEEDS })

  t.it("commits continue through follower failures until the majority is lost", function()
    local c <close> = lab.cluster(3)
    lab.commit(c, 101, 3)
    local leader = lab.check_one_leader(c)
    lab.disconnect(c, lab.after(c, leader.id, 1))
    lab.commit(c, 102, 2)
    c:run_for(1000)
    lab.commit(c, 103, 2)
    leader = lab.check_one_leader(c)
    local a, b = lab.after(c, leader.id, 1), lab.after(c, leader.id, 2)
    lab.disconnect(c, a, b)
    local index = t.ok(leader:submit "104") -- The leader has not detected the partition yet.
    c:run_for(2000)
    t.eq(lab.committed(c, index), 0, "nodes that applied an uncommitted entry")
  end, { modes = { "sim" }, seeds = SEEDS })

  t.it("commits continue through leader failures until the majority is lost", function()
    local c <close> = lab.cluster(3)
    lab.commit(c, 101, 3)
    local first = lab.check_one_leader(c)
    lab.disconnect(c, first.id)
    lab.commit(c, 102, 2)
    c:run_for(1000)
    lab.commit(c, 103, 2)
    local second = lab.check_one_leader(c)
    lab.disconnect(c, second.id)
    local index = t.ok(second:submit "104")
    c:run_for(2000)
    t.eq(lab.committed(c, index), 0)
  end, { modes = { "sim" }, seeds = SEEDS })

  t.it("a reconnected follower catches up", function()
    local c <close> = lab.cluster(3)
    lab.commit(c, 101, 3)
    local leader = lab.check_one_leader(c)
    local away = lab.after(c, leader.id, 1)
    lab.disconnect(c, away)
    for i = 102, 105 do
      lab.commit(c, i, 2)
    end
    lab.connect(c, away)
    lab.commit(c, 106, 3)
    c:run_for(1000)
    lab.commit(c, 107, 3)
  end, { modes = { "sim" }, seeds = SEEDS })

  t.it("commits stop without a majority and resume when it returns", function()
    local c <close> = lab.cluster(5)
    lab.commit(c, 10, 5)
    local leader = lab.check_one_leader(c)
    local away =
      { lab.after(c, leader.id, 1), lab.after(c, leader.id, 2), lab.after(c, leader.id, 3) }
    lab.disconnect(c, table.unpack(away))
    local index = t.ok(leader:submit "20")
    c:run_for(2000)
    t.eq(lab.committed(c, index), 0)
    lab.connect(c, table.unpack(away))
    lab.check_one_leader(c)
    lab.commit(c, 30, 5)
    lab.commit(c, 1000, 5)
  end, { modes = { "sim" }, seeds = SEEDS })

  t.it("concurrent commands commit at their returned indexes", function()
    local c <close> = lab.cluster(3)
    local leader = lab.check_one_leader(c)
    c:run_for(100)
    local indexes, tasks = {}, {}
    for i = 1, 5 do
      tasks[i] = mk.task.spawn(function()
        indexes[i] = leader:submit(tostring(100 + i))
      end)
    end
    for i = 1, 5 do
      tasks[i]:join()
    end
    for i = 1, 5 do
      t.ok(indexes[i], "command " .. i .. " was accepted")
      c:run_until(function()
        return lab.committed(c, indexes[i]) == 3
      end, 2000, "all nodes apply it")
      local _, _, bytes = c:committed(indexes[i])
      t.eq(bytes, tostring(100 + i))
    end
  end, { modes = { "sim" }, seeds = SEEDS })

  t.it("a partitioned leader's uncommitted entries are discarded when it rejoins", function()
    local c <close> = lab.cluster(3)
    lab.commit(c, 101, 3)
    local old = lab.check_one_leader(c)
    lab.disconnect(c, old.id)
    local first = t.ok(old:submit "102 uncommitted")
    for i = 103, 104 do
      t.ok(old:submit(i .. " uncommitted"))
    end
    lab.commit(c, 103, 2)
    local second = lab.check_one_leader(c)
    lab.disconnect(c, second.id)
    lab.connect(c, old.id)
    lab.commit(c, 104, 2)
    lab.connect(c, second.id)
    local last = lab.commit(c, 105, 3)
    for index = first, last do
      local _, _, bytes = c:committed(index)
      t.ok(not (bytes and bytes:find "uncommitted"), "the entry was discarded")
    end
  end, { modes = { "sim" }, seeds = SEEDS })

  t.it("followers with 50 conflicting entries are repaired in few round trips [slow]", function()
    local c <close> = lab.cluster(5)
    lab.commit(c, 0, 5)
    local function submit_fifty(leader)
      for _ = 1, 50 do
        t.ok(leader:submit(tostring(math.random(1000000))))
      end
    end
    -- A leader with one follower accepts 50 commands that never commit.
    local first = lab.check_one_leader(c)
    local id = first.id
    local follower = lab.after(c, id, 1)
    local rest = { lab.after(c, id, 2), lab.after(c, id, 3), lab.after(c, id, 4) }
    lab.disconnect(c, table.unpack(rest))
    submit_fifty(first)
    c:run_for(75)
    lab.disconnect(c, id, follower)
    -- The other three nodes commit 50 commands.
    lab.connect(c, table.unpack(rest))
    for _ = 1, 50 do
      lab.commit(c, math.random(1000000), 3)
    end
    -- The new leader loses a follower and accepts 50 more commands that never commit.
    local second = lab.check_one_leader(c)
    local other
    for _, node in ipairs(rest) do
      if node ~= second.id then
        other = node
      end
    end
    lab.disconnect(c, other)
    submit_fifty(second)
    c:run_for(75)
    -- The first two nodes and the disconnected follower form a majority.
    lab.disconnect(c, table.unpack(rest))
    lab.connect(c, id, follower, other)
    local before = c:rpcs { type = "append" }
    for _ = 1, 50 do
      lab.commit(c, math.random(1000000), 3)
    end
    lab.connect(c, 1, 2, 3, 4, 5)
    lab.commit(c, 0, 5)
    -- Four followers had 50 conflicting entries each. Backing up one entry at a time would take 200
    -- additional requests.
    t.le(c:rpcs { type = "append" } - before, 51 * 4 * 2 + 120, "append requests")
  end, { modes = { "sim" }, seeds = SEEDS })
end)
