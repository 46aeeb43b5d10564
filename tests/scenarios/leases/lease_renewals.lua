-- The leases of an app on one node are renewed together, but each keeps its own deadline and fate.
local t = require "moonkeeper.test"
local core = require "moonkeeper.core"

local SIM = { modes = { "sim" }, seeds = 2, timeout_ms = 1000000 }
local ONCE = { modes = { "sim" }, seeds = 1, timeout_ms = 1000000 }
local PERIOD_MS = 10000

local function start()
  local c = t.cluster { n = 3 }
  c:start()
  return c, c:node(c:wait_leader().id % 3 + 1)
end

-- Starts tasks that each hold a lease, at different times. They are listed in the globals `leases`
-- and `owners`.
local function grant(node, count, ttl_ms)
  t.ok(node:eval(
    [[
    local count, ttl_ms = ...
    leases, owners = leases or {}, owners or {}
    for _ = 1, count do
      local granted = mk.task.event()
      table.insert(owners, mk.task.spawn_daemon(function()
        table.insert(leases, assert(mk.lease.grant(ttl_ms)))
        granted:set()
        mk.task.event():wait()
      end))
      granted:wait()
    end
    return true]],
    count,
    ttl_ms
  ))
end

-- Returns the positions of the leases that their node considers invalid.
local function list_invalid(node)
  return t.ok(node:eval [[
    local invalid = {}
    for i, lease in ipairs(leases) do
      if not lease:is_valid() then invalid[#invalid + 1] = i end
    end
    return table.concat(invalid, " ")]])
end

local function count_leases(c)
  return #t.ok(c:query("kv", "leases", {})).ids
end

local function measure_entries_per_second(c)
  local leader = c:wait_leader()
  local before = leader:last_index()
  c:run_for(PERIOD_MS)
  return (leader:last_index() - before) * 1000 / PERIOD_MS
end

t.describe("the leases of an app", function()
  t.it("take at most 10 entries per second for 100 idle workers [slow]", function()
    local c <close> = start()
    c:program "serve"
    local workers = {}
    for i = 1, 100 do
      workers[i] = { name = "w" .. i, argv = { "serve" } }
    end
    t.ok(c:deploy("workers", "bundled:worker", { config = { workers = workers }, trial_ms = 0 }))
    c:run_until(function()
      return #c:programs "serve" == 100
    end, 30000)
    c:run_for(15000)
    t.le(measure_entries_per_second(c), 10)
    t.eq(#c:programs "serve", 100)
  end, ONCE)

  t.it("take at most 10 entries per second for 1,000 idle singletons [long]", function()
    local c <close> = start()
    t.ok(c:deploy("many", "tests/scenarios/scripts/many_singletons.lua", { trial_ms = 0 }))
    c:run_for(15000)
    t.le(measure_entries_per_second(c), 10)
    t.eq(count_leases(c), 1000)
  end, ONCE)

  t.it("share renewals although their TTLs differ [slow]", function()
    local c <close>, node = start()
    for ttl_ms = 3000, 6000, 100 do
      grant(node, 1, ttl_ms)
    end
    t.le(measure_entries_per_second(c), 1.2)
    t.eq(list_invalid(node), "")
    t.eq(node:eval "return mk.lease.get(leases[2].id).ttl_ms", 3100)
  end, SIM)

  t.it("are not all renewed as often as the shortest", function()
    local c <close>, node = start()
    grant(node, 1, 60000)
    grant(node, 1, 600)
    c:run_for(5000)
    t.le(node:eval "return mk.lease.get(leases[1].id).remaining_ms", 55500)
  end, SIM)

  t.it("outlast one that is revoked, whose owner learns of it at the next renewal", function()
    local c <close>, node = start()
    grant(node, 3, 6000)
    t.ok(c:propose("kv", "lease_revoke", { id = node:eval "return leases[2].id" }))
    c:run_for(2100)
    t.eq(list_invalid(node), "2")
    c:run_for(PERIOD_MS)
    t.eq(list_invalid(node), "2")
  end, SIM)

  t.it("outlast the first, which expires when its owner has ended [slow]", function()
    local c <close>, node = start()
    grant(node, 3, 3000)
    node:eval "owners[1]:cancel()"
    c:run_for(PERIOD_MS)
    t.eq(list_invalid(node), "1")
    t.eq(count_leases(c), 2)
  end, SIM)

  t.it("outlast a moment in which the app cannot start a task [slow]", function()
    local c <close>, node = start()
    grant(node, 2, 3000)
    node:eval "while pcall(mk.task.spawn_daemon, mk.task.sleep, 1500) do end mk.task.sleep(1500)"
    c:run_for(PERIOD_MS)
    t.eq(list_invalid(node), "")
  end, ONCE)

  t.it("are renewed through the leader while their node's disk is full [slow]", function()
    local c <close>, node = start()
    grant(node, 300, 3000)
    c:disk(node.id, "full")
    t.le(measure_entries_per_second(c), 10)
    t.eq(list_invalid(node), "")
    t.eq(count_leases(c), 300)
  end, ONCE)

  t.it("are renewed singly by a modified kv state machine that rejects lists [slow]", function()
    local c <close>, node = start()
    grant(node, 2, 3000)
    local source = t.ok(core.request("read_source", "lua/moonkeeper/machines/kv.sm.lua"))
      :gsub("\n  version = %d+,", "\n  version = 100,")
      :gsub(' ids ttls_ms"', '"')
    t.ok(core.request("node_call", c.number, node.id, "load", { source }))
    c:run_for(PERIOD_MS)
    t.eq(list_invalid(node), "")
  end, ONCE)

  t.it("count their local deadlines from the request", function()
    local c <close>, node = start()
    grant(node, 2, 3000)
    c:delay(c:wait_leader().id, node.id, 800, 800)
    for _ = 1, 50 do
      c:run_for(100)
      if c:now_ms() > 4000 then
        t.le(node:eval "return leases[2]:remaining_ms()", 3000 * 9 // 11 - 800)
      end
    end
    t.eq(list_invalid(node), "")
  end, SIM)
end)
