-- Deduplication and lease expiry must not depend on wall clocks.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

local HOUR, YEAR = 3600 * 1000, 365 * 24 * 3600 * 1000

local function remaining(c, lease)
  return t.ok(c:wait_leader():query("kv", "lease", { id = lease })).remaining_ms
end

local function lease_exists(c, lease)
  local shown, err = c:wait_leader():query("kv", "lease", { id = lease })
  t.eq(err, nil)
  return shown.id ~= nil
end

t.describe("a command with an idempotency key", function()
  local offsets = {
    ["an hour ahead"] = HOUR + 60000,
    ["ten years ahead"] = 10 * YEAR,
    ["ten years behind"] = -10 * YEAR,
  }
  for name, offset_ms in pairs(offsets) do
    t.it("takes effect once when the next leader's clock is " .. name, function(mode)
      local c <close> = t.cluster { n = 3, mode = mode }
      c:start()
      local skewed = c:wait_leader().id % 3 + 1
      c:set_wall(skewed, mk.time.wall_ms() + offset_ms)
      for i = 1, 3 do
        t.ok(
          c:wait_leader():propose(
            "kv",
            "create",
            { prefix = "paid/", value = 10 },
            { idempotency_key = "invoice 7" }
          )
        )
        if i == 1 then
          t.ok(c:transfer(skewed))
        end
      end
      t.eq(#t.ok(c:query("kv", "list", { prefix = "paid/" })).items, 1)
    end, { modes = { "sim" } })
  end
end)

t.it("a test and its nodes share the same wall clock", function(mode)
  local c <close> = t.cluster { n = 1, mode = mode }
  c:start()
  t.lt(math.abs(c:wait_leader():eval "return mk.time.wall_ms()" - mk.time.wall_ms()), 60000)
end, { modes = { "sim", "real" } })

t.describe("a lease", function()
  t.it("keeps its remaining time across a leadership transfer", function(mode)
    local c <close> = t.cluster { n = 3, mode = mode }
    c:start()
    c:wait_leader()
    local lease = t.ok(c:propose("kv", "lease_grant", { ttl_ms = 3000 })).id
    c:run_for(2000)
    t.le(remaining(c, lease), 1050)
    t.ok(c:transfer())
    t.le(remaining(c, lease), 1050)
  end, { modes = { "sim" }, seeds = 10 })

  t.it("expires on time when leadership is transferred every second [slow]", function(mode)
    local c <close> = t.cluster { n = 3, mode = mode }
    c:start()
    c:wait_leader()
    local lease = t.ok(c:propose("kv", "lease_grant", { ttl_ms = 60000 })).id
    local began = c:now_ms()
    while lease_exists(c, lease) do
      t.le(c:now_ms() - began, 63000, "each transfer adds only a few milliseconds")
      c:run_for(1000)
      c:transfer()
    end
    t.ge(c:now_ms() - began, 60000 * 0.99)
  end, { modes = { "sim" }, timeout_ms = 2 * HOUR })

  t.it("expires on time when the leader crashes every second [slow]", function(mode)
    local c <close> = t.cluster { n = 3, mode = mode }
    c:start()
    local lease = t.ok(c:wait_leader():propose("kv", "lease_grant", { ttl_ms = 30000 })).id
    local began = c:now_ms()
    while lease_exists(c, lease) do
      -- Each crash adds at most one heartbeat interval and one election.
      t.le(c:now_ms() - began, 30000 * 1.5)
      c:run_for(1000)
      local dead = c:wait_leader().id
      c:crash(dead)
      c:wait_leader()
      c:restart(dead)
    end
    t.ge(c:now_ms() - began, 30000 * 0.99)
  end, { modes = { "sim" }, timeout_ms = 2 * HOUR })

  t.it("does not count down while the leader is suspended or has no quorum [slow]", function(mode)
    local c <close> =
      t.cluster { n = 3, mode = mode, election_ms = { 150, 170 }, heartbeat_ms = 50 }
    c:start()
    local leader = c:wait_leader()
    local lease = t.ok(leader:propose("kv", "lease_grant", { ttl_ms = 10000 })).id
    for id = 1, 3 do
      c:pause(id)
    end
    c:run_for(60000)
    for id = 1, 3 do
      c:resume(id)
    end
    t.ge(remaining(c, lease), 9000)
    for id = 1, 3 do
      if id ~= c:wait_leader().id then
        c:isolate(id)
      end
    end
    c:run_for(60000)
    c:heal()
    t.ge(remaining(c, lease), 7000)
  end, { modes = { "sim" }, timeout_ms = 2 * HOUR, seeds = 5 })

  t.it("does not expire early when a node returns with a later cluster time [slow]", function(mode)
    local c <close> = t.cluster { n = 3, mode = mode }
    c:start()
    c:wait_leader()
    c:run_for(50000) -- While the cluster is idle, the elapsed time is not written to the log.
    c:isolate(3)
    for id = 1, 2 do
      c:crash(id)
    end
    for id = 1, 2 do
      c:restart(id)
    end
    local leader = c:wait_leader(10000, { among = { 1, 2 } })
    local lease = t.ok(leader:propose("kv", "lease_grant", { ttl_ms = 30000 })).id
    c:heal()
    c:run_for(10000)
    t.ge(remaining(c, lease), 19000)
    t.ok(c:transfer(3))
    t.ge(remaining(c, lease), 18000)
  end, { modes = { "sim" }, timeout_ms = 2 * HOUR, seeds = 5 })

  for name, stop_order in pairs {
    ["a single node"] = { 0 },
    ["the leader first"] = { 0, 1, 2 },
    ["the leader last"] = { 1, 2, 0 },
  } do
    t.it("gains no time from a clean restart of an idle cluster: " .. name, function()
      local c <close> = t.cluster { n = #stop_order }
      c:start()
      local leader = c:wait_leader()
      local lease = t.ok(leader:propose("kv", "lease_grant", { ttl_ms = 20000 })).id
      c:run_for(12000)
      if c.n == 1 then -- No follower has the entry, so the stop must wait for this disk.
        c:disk(1, "slow", { ms = 10 })
      end
      for _, offset in ipairs(stop_order) do
        c:stop((leader.id - 1 + offset) % c.n + 1)
      end
      c:start()
      t.le(remaining(c, lease), 8000)
    end, { modes = { "sim" }, seeds = 3 })
  end

  t.it("keeps its remaining time when a single-node cluster restarts [slow]", function(mode)
    local c <close> = t.cluster { n = 1, mode = mode }
    c:start()
    local lease = t.ok(c:wait_leader():propose("kv", "lease_grant", { ttl_ms = 600000 })).id
    c:run_for(300000)
    c:crash(1)
    c:run_for(HOUR)
    c:restart(1)
    local left = remaining(c, lease)
    t.ge(left, 299000)
    t.le(left, 361000, "a full restart adds at most one minute")
  end, { modes = { "sim" }, timeout_ms = 2 * HOUR })
end)

t.describe("an acknowledgment", function()
  t.it("implies that a membership change is committed", function(mode)
    local c <close> = t.cluster { n = 3, spares = 1, mode = mode }
    c:start()
    local leader = c:wait_leader()
    t.ok(c:start(4))
    c:isolate(leader.id)
    t.err("outcome_unknown", c:add(4, { voter = false, timeout_ms = 50 }))
    t.err("outcome_unknown", c:add(4, { voter = false, timeout_ms = 50 }))
    c:run_for(2000)
    c:heal()
    c:run_for(2000)
    t.eq(#c:leader():status().members, 3)
    t.ok(c:add(4, { voter = false }))
    t.ok(c:add(4, { voter = false }))
    -- add() commits an invitation. The leader admits the node with a separate entry once it
    -- connects.
    c:run_until(function()
      return #c:leader():status().members == 4
    end, 1000, "n4 is admitted")
  end, { modes = { "sim" } })

  t.it("of a transfer to the current leader requires it to confirm its leadership", function(mode)
    local c <close> = t.cluster { n = 3, mode = mode }
    c:start()
    local leader = c:wait_leader()
    t.ok(c:transfer(leader.id))
    c:isolate(leader.id)
    t.err("timeout", c:transfer(leader.id, { timeout_ms = 100 }))
  end, { modes = { "sim" } })
end)

t.describe("a node that has just started", function()
  t.it("rejects local reads with a busy error until it has caught up", function(mode)
    local c <close> = t.cluster { n = 3, mode = mode }
    c:start()
    t.ok(c:wait_leader():propose("kv", "set", { key = "a", value = 1 }))
    for id = 1, 3 do
      c:crash(id)
    end
    c:restart(1)
    t.err("busy", c:node(1):query("kv", "get", { key = "a" }, { read = "local", timeout_ms = 500 }))
    c:restart(2)
    t.eq(t.ok(c:node(1):query("kv", "get", { key = "a" }, { read = "local" })).value, 1)
  end, { modes = { "sim" } })
end)
