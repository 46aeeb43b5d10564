-- Tests log compaction. A snapshot is taken every ten entries, and all entries that precede it are
-- discarded.
local t = require "moonkeeper.test"
local lab = require "lib.lab"

local SEEDS = 10
local EVERY = 10
local LOG_BYTES_MAX = 2000
local snapshots = { snapshot = { entries = EVERY, keep_entries = 0, hold_bytes = 0 } }

local serial = 0
local function next_command()
  serial = serial + 1
  return "command " .. serial
end

-- A leader retains entries for an unresponsive follower for up to four election timeouts.
local function check_log_bytes(c)
  c:run_until(function()
    for id = 1, c.n do
      local node = c:node(id)
      if
        node:alive()
        and not c:is_isolated(id)
        and node:status().snapshot.log_bytes >= LOG_BYTES_MAX
      then
        return false
      end
    end
    return true
  end, 5000, "logs on disk below " .. LOG_BYTES_MAX .. " bytes")
end

local function submit_batch(c, sender)
  for _ = 1, EVERY // 2 + math.random(0, EVERY - 1) do
    c:node(sender):submit(next_command())
  end
end

-- Runs 30 rounds in which one node misses enough entries to need a snapshot. In every third round,
-- that node is the leader.
local function run_rounds(network, o)
  local c <close> = lab.cluster(3, network, snapshots)
  -- Force a snapshot, because the kv source alone exceeds LOG_BYTES_MAX.
  for _ = 1, EVERY do
    lab.commit(c, next_command(), 3)
  end
  local leader = lab.check_one_leader(c).id
  for i = 0, 29 do
    local victim, sender = lab.after(c, leader, 1), leader
    if i % 3 == 1 then
      victim, sender = sender, victim
    end
    if o.disconnect then
      lab.disconnect(c, victim)
      lab.commit(c, next_command(), 2)
    elseif o.crash then
      c:crash(victim)
      lab.commit(c, next_command(), 2)
    end
    submit_batch(c, sender)
    lab.commit(c, next_command(), (o.disconnect or o.crash) and 2 or 3)
    check_log_bytes(c)
    if o.disconnect then
      lab.connect(c, victim)
    elseif o.crash then
      c:restart(victim)
    end
    lab.commit(c, next_command(), 3)
    leader = lab.check_one_leader(c).id
  end
  t.gt(#c:events { name = "snapshot" }, 10, "snapshots")
end

t.describe("snapshots", function()
  local options = { modes = { "sim" }, seeds = SEEDS, timeout_ms = 600000 }

  t.it("the log size is bounded", function()
    run_rounds(lab.reliable, {})
  end, options)
  t.it("a reconnected node receives a snapshot [slow]", function()
    run_rounds(lab.reliable, { disconnect = true })
  end, options)
  t.it("a reconnected node receives a snapshot over an unreliable network [slow]", function()
    run_rounds(lab.unreliable, { disconnect = true })
  end, options)
  t.it("a restarted node receives a snapshot [slow]", function()
    run_rounds(lab.reliable, { crash = true })
  end, options)
  t.it("a restarted node receives a snapshot over an unreliable network [slow]", function()
    run_rounds(lab.unreliable, { crash = true })
  end, options)

  t.it("log indexes keep increasing after all nodes crash [slow]", function()
    local c <close> = lab.cluster(3, lab.reliable, snapshots)
    lab.commit(c, next_command(), 3)
    for _ = 1, 5 do
      submit_batch(c, lab.check_one_leader(c).id)
      local value = next_command()
      local index = lab.commit(c, value, 3)
      for id = 1, 3 do
        c:crash(id)
      end
      for id = 1, 3 do
        c:restart(id)
      end
      t.gt(lab.commit(c, next_command(), 3), index)
    end
  end, options)

  t.it("state is restored from the snapshot after a restart [slow]", function()
    local c <close> = lab.cluster(3, lab.reliable, snapshots)
    t.ok(c:propose("kv", "set", { key = "x", value = "kept" }, { timeout_ms = 5000 }))
    for _ = 1, 2 * EVERY do
      lab.commit(c, next_command(), 3)
    end
    c:run_until(function()
      return #c:events { name = "snapshot" } >= 3
    end, 5000, "a snapshot on each node")
    for id = 1, 3 do
      c:crash(id, { host = true })
    end
    for id = 1, 3 do
      c:restart(id)
    end
    local leader = c:wait_leader(5000)
    t.gt(leader:status().snapshot.index, 0, "the snapshot that the node started from")
    t.eq(leader:query("kv", "get", { key = "x" }).value, "kept")
    for id = 1, 3 do
      c:crash(id, { host = true })
    end
    for id = 1, 3 do
      c:restart(id)
    end
    lab.commit(c, next_command(), 3)
  end, options)
end)

for _, role in ipairs { "leader", "follower" } do
  t.it(("a %s whose disk always lags behind the commits takes snapshots"):format(role), function()
    local c <close> = t.cluster { snapshot = { bytes = LOG_BYTES_MAX } }
    c:start()
    local leader = c:wait_leader()
    local slow = role == "leader" and leader or c:node(leader.id % 3 + 1)
    c:disk(slow.id, "slow", { ms = 30 })
    for i = 1, 400 do
      t.ok(leader:propose("kv", "set", { key = "k", value = i }))
    end
    local status = t.ok(slow:status())
    t.gt(status.snapshot.index, status.last_applied / 4)
  end, { modes = { "sim" } })
end
