-- Tests that the default timeouts tolerate delays, and that certain elections start without waiting
-- for a timeout.
local t = require "moonkeeper.test"

t.requires "sim"

local LONG_ELECTION_MS = { 60000, 70000 }

local function program_cluster(options)
  options.scripts = { "bundled:leader" }
  options.config = { programs = { { name = "w", argv = { "w" } } } }
  local c = t.cluster(options)
  c:program("w")
  c:start()
  c:run_until(function()
    return #c:programs("w") == 1
  end, 10000, "the program starts")
  c:run_for(1000)
  return c
end

local function write(node, timeout_ms)
  return t.ok(node:propose("kv", "set", { key = "k", value = 1 }, { timeout_ms = timeout_ms }))
end

local function check_undisturbed(c, term)
  t.eq(c:leader():term(), term)
  t.eq(#c:programs("w"), 1)
  t.eq(c:programs("w")[1].ended_ms, nil)
end

local function severity_of(node, code)
  for _, problem in ipairs(node:status().problems) do
    if problem.code == code then
      return problem.severity
    end
  end
end

t.it("a program survives 400 ms pauses with a round-trip time of 200 ms", function()
  local c <close> = program_cluster { latency_ms = { 90, 110 } }
  local term = c:leader():term()
  for id = 1, 3 do
    c:pause(id)
    c:run_for(400)
    c:resume(id)
    c:run_for(2000)
  end
  check_undisturbed(c, term)
  t.eq(severity_of(c:leader(), "slow_network"), nil)
end, { seeds = 10 })

t.describe("bootstrap and crash failover do not wait for the election timeout", function()
  for _, n in ipairs { 2, 3, 5 } do
    for _, latency_ms in ipairs { 1, 30 } do
      t.it(("%d nodes, latency up to %d ms"):format(n, latency_ms), function()
        local c <close> = t.cluster {
          n = n,
          election_ms = LONG_ELECTION_MS,
          latency_ms = { latency_ms / 10, latency_ms },
        }
        c:start()
        for _ = 1, 3 do
          local leader = c:wait_leader(5000)
          write(leader, 5000)
          c:run_for(2000)
          leader:propose("kv", "set", { key = "k", value = 2 }, { timeout_ms = 1 })
          c:crash(leader.id, { auto_restart = true })
        end
        c:wait_leader(5000)
      end, { seeds = 20 })
    end
  end
end)

t.describe("a leader with a stalled disk", function()
  t.it("keeps serving requests and running its program", function()
    local c <close> = program_cluster {}
    local leader, term = c:leader(), c:leader():term()
    c:disk(leader.id, "stall", { ms = 8000 })
    for _ = 1, 12 do
      write(leader, 200)
      t.ok(leader:query("kv", "get", { key = "k" }, { timeout_ms = 200 }))
      c:run_for(1000)
    end
    check_undisturbed(c, term)
  end, { seeds = 5 })

  t.it("transfers leadership after disk_timeout_ms", function()
    local c <close> = program_cluster { disk_timeout_ms = 4000 }
    local leader, since = c:leader(), c:now_ms()
    c:disk(leader.id, "stall", { ms = 60000 })
    write(leader, 200)
    c:run_until(function()
      return #c:programs("w") == 2
    end, 4500, "the program moves")
    t.ge(c:programs("w")[1].ended_ms, since + 3900)
    t.eq(c:programs("w")[1].signal, "TERM")
    t.ne(c:leader().id, leader.id)
  end, { seeds = 5 })
end)

t.it("a leader is elected even if disk latency exceeds the election timeout", function()
  local c <close> = t.cluster {}
  c:start()
  local leader = c:wait_leader()
  write(leader, 1000)
  for id = 1, 3 do
    c:disk(id, "slow", { ms = 1500 })
  end
  c:crash(leader.id, { host = true })
  write(c:wait_leader(30000), 20000)
end, { seeds = 10 })

t.describe("status warns when half of the timing margin is consumed", function()
  t.it("by round trips", function()
    local c <close> = t.cluster { latency_ms = { 190, 200 } }
    c:start()
    local leader = c:wait_leader(20000)
    c:run_for(5000)
    t.eq(severity_of(leader, "slow_network"), "warning")
  end)

  t.it("by disk syncs", function()
    local c <close> = t.cluster { n = 1 }
    c:start()
    local leader = c:wait_leader()
    c:disk(1, "slow", { ms = 400 })
    for _ = 1, 3 do
      write(leader, 5000)
    end
    t.eq(severity_of(leader, "slow_disk"), "warning")
    c:disk(1, "ok")
    for _ = 1, 3 do
      write(leader, 5000)
    end
    t.eq(severity_of(leader, "slow_disk"), nil)
  end)
end)
