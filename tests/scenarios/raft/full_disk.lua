-- A full disk on one node must not stop the cluster.
local t = require "moonkeeper.test"

-- Small values fill the log gradually. A value that is larger than the reserved space remains
-- blocked in the write queue.
local sizes = { small = 20000, large = 400000 }

local function write(node, size)
  return node:propose("kv", "set", { key = "k", value = ("x"):rep(size) }, { timeout_ms = 1000 })
end

local function read(node, level)
  return node:query("kv", "get", { key = "k" }, { read = level, timeout_ms = 1000 })
end

local function fill(c, node, size)
  for _ = 1, 1000 do
    if node:status().disk.full then
      return
    end
    write(c:wait_leader(), size)
  end
  error(tostring(node) .. " is not full")
end

-- Checks that the call fails with no_space immediately instead of timing out.
local function check_rejected(c, node, call, ...)
  local started_ms = c:now_ms()
  local done, err = call(node, ...)
  t.err("no_space", done, err)
  t.ok(err.message:find "disk is full" or err.message:find "have full disks", err.message)
  t.lt(c:now_ms() - started_ms, 100)
end

for name, size in pairs(sizes) do
  t.describe("a full disk, " .. name .. " values", function()
    t.it(
      "on the leader: another node takes over and the old leader rejects requests [slow]",
      function(mode)
        local c <close> = t.cluster { n = 3, mode = mode }
        c:start()
        local full = c:wait_leader()
        local term = full:term()
        t.ok(write(full, 1))
        c:disk(full.id, "full")
        fill(c, full, size)
        local started_ms, done = c:now_ms(), nil
        c:run_until(function()
          local leader = c:leader()
          done = leader and leader.id ~= full.id and write(leader, size)
          return done
        end, 2000, "a new leader accepts the write")
        t.lt(c:now_ms() - started_ms, 2000)
        local leader = c:wait_leader()
        -- The full node drops appends that contain entries, so it learns of the leader from a
        -- heartbeat.
        c:run_until(function()
          return full:leader() == leader
        end, 1000, "the full node knows the leader")
        for _ = 1, 5 do
          t.ok(write(leader, size))
          check_rejected(c, full, write, 1)
          check_rejected(c, full, read, "linearizable")
          t.ok(read(full, "local"))
        end
        c:run_for(60000)
        t.eq(c:wait_leader().id, leader.id)
        t.le(c:wait_leader():term(), term + 2)
        c:disk(full.id, "ok")
        c:run_until(function()
          return (write(full, 1))
        end, 5000, "writes resume")
        t.eq(read(full, "linearizable").value, "x")
        t.ok(c:transfer(full.id))
        t.ok(write(full, size))
      end,
      { modes = { "sim" }, seeds = 3, timeout_ms = 120000 }
    )

    t.it("on a majority: the leader rejects writes immediately [slow]", function(mode)
      local c <close> = t.cluster { n = 3, mode = mode }
      c:start()
      local leader = c:wait_leader()
      for _, node in ipairs(c:nodes()) do
        if node.id ~= leader.id then
          c:disk(node.id, "full")
          fill(c, node, size)
        end
      end
      c:run_for(3000)
      t.eq(c:wait_leader().id, leader.id)
      for _ = 1, 5 do
        check_rejected(c, leader, write, 1)
        c:run_for(1000)
      end
      for _, node in ipairs(c:nodes()) do
        c:disk(node.id, "ok")
      end
      c:run_until(function()
        return (write(leader, 1))
      end, 5000, "writes resume")
    end, { modes = { "sim" }, seeds = 3, timeout_ms = 120000 })

    t.it("on all nodes: leadership is stable and writes resume when space is freed", function(mode)
      local c <close> = t.cluster { n = 3, mode = mode }
      c:start()
      local term = c:wait_leader():term()
      for _, node in ipairs(c:nodes()) do
        c:disk(node.id, "full")
      end
      for _ = 1, 1000 do
        local leader = c:leader()
        local args = { key = "k", value = ("x"):rep(size) }
        local done, err = c:propose("kv", "set", args, { timeout_ms = 1000 })
        if not done and (not leader or err.code == "no_space") then
          break
        end
      end
      c:run_for(60000)
      local max_term = 0
      for _, node in ipairs(c:nodes()) do
        max_term = math.max(max_term, node:term())
        t.ok(node:alive())
      end
      t.le(max_term, term + 6)
      for _, node in ipairs(c:nodes()) do
        c:disk(node.id, "ok")
      end
      c:run_until(function()
        for _, node in ipairs(c:nodes()) do
          if not write(node, 1) or not read(node, "linearizable") then
            return false
          end
        end
        return true
      end, 10000, "every node accepts commands again")
    end, { modes = { "sim" }, seeds = 3, timeout_ms = 120000 })
  end)
end

t.it("a disk that is nearly full is a warning until space is freed [slow]", function()
  local c <close> = t.cluster { n = 1, limits = { segment_bytes = 65536 } }
  c:start()
  local node = c:wait_leader()
  local function find_problem(free_bytes)
    c:disk(1, "full", { bytes = free_bytes })
    c:run_for(3000)
    return node:status().problems[1] or {}
  end
  local problem = find_problem(100000)
  t.eq({ problem.code, problem.severity }, { "disk_low", "warning" })
  t.ok(write(node, 1))
  t.eq(find_problem(500 << 20), {}, "a small disk that is mostly empty")
  -- The log takes about 20 MB.
  for _ = 1, 300 do
    t.ok(write(node, 60000))
  end
  t.eq(find_problem(2500000), {})
  t.eq(find_problem(1500000).code, "disk_low")
  t.eq(find_problem(2500000).code, "disk_low", "slightly above the threshold")
  t.eq(find_problem(4000000), {})
end, { modes = { "sim" }, seeds = 1 })
