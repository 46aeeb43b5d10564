-- Work with a default lease survives every stall of stall_tolerance_ms, and never runs twice at
-- once.
local Stalls = require "lib.stalls"
local t = require "moonkeeper.test"

t.requires "sim"

local TOLERANCE_MS, PHASES = 10000, 2 -- Each seed has other phases.
local LONG = { seeds = 5, timeout_ms = 3600000 }

local function expect_survival(stalls, kind, ms)
  stalls:stall(kind, ms)
  for _, work in ipairs(Stalls.WORK) do
    t.ok(stalls:has_survived(work), ("%s survives %s"):format(work.name, kind.name))
  end
end

for i, kind in ipairs(Stalls.KINDS) do
  -- Every third row includes each fault and each choice of victims.
  local mark = i % 3 == 1 and "[slow]" or "[long]"
  t.it(
    ("work survives %s, and does not overlap in a longer one %s"):format(kind.name, mark),
    function()
      local stalls <close> = Stalls.start {}
      for _ = 1, PHASES do
        expect_survival(stalls, kind, TOLERANCE_MS)
      end
      stalls:stall(kind, math.random(13000, 30000)) -- The leases end after 17 to 23 s.
      stalls:wait_running(40000)
      for _, work in ipairs(Stalls.WORK) do
        stalls:count_starts(work)
      end
    end,
    LONG
  )
end

t.it("an address of bundled:vip survives the loss of the quorum for 2 s [slow]", function()
  local stalls <close> = Stalls.start {}
  for _, kind in ipairs(Stalls.KINDS) do
    if kind.name:find "network" then
      stalls:stall(kind, 2000)
      t.ok(stalls:has_survived(Stalls.VIP), kind.name)
    end
  end
end, LONG)

t.it("work survives a stall of its own stall_tolerance_ms [slow]", function()
  local stalls <close> = Stalls.start({}, 60000)
  -- The first row of each fault stalls only the holder, so the others would take over.
  for position = 1, #Stalls.KINDS, 4 do
    expect_survival(stalls, Stalls.KINDS[position], 60000)
    t.ok(stalls:has_survived(Stalls.VIP))
  end
end, LONG)

t.it("work with a lower tolerance than its node fails over sooner [slow]", function()
  local stalls <close> = Stalls.start({ stall_tolerance_ms = 60000 }, 1000)
  local failover_ms = stalls:fail_host(30000)
  for _, work in ipairs(Stalls.WORK) do
    t.le(failover_ms(work), work.former_failover_ms + 3000, work.name)
  end
end, LONG)

t.it("the tolerance of work must be in range, and excludes an explicit lease", function()
  local c <close> = t.cluster { n = 1 }
  c:start()
  for code, pattern in pairs {
    ['mk.lock.acquire("a", { stall_tolerance_ms = 60 })'] = "from 1000 to 600000",
    ['mk.singleton("a", print, { stall_tolerance_ms = 1000, ttl_ms = 9000 })'] = "and ttl_ms cannot",
    ['mk.queue("q"):define("a", { run = print, stall_tolerance_ms = 1000, lease_ms = 9000 })'] = "combined",
  } do
    local _, err = c:node(1):eval(code)
    t.match(tostring(err), pattern)
  end
end)

local OTHER_SETTINGS = {
  { "the lowest tolerance", { stall_tolerance_ms = 1000 } },
  { "a high tolerance", { stall_tolerance_ms = 60000 } },
  { "slow elections", { stall_tolerance_ms = TOLERANCE_MS, election_ms = { 5000, 6000 } } },
}
for _, row in ipairs(OTHER_SETTINGS) do
  local name, options = table.unpack(row)
  t.it(("the default leases follow %s [long]"):format(name), function()
    local stalls <close> = Stalls.start(options)
    -- Each fault has four rows, of which a seed takes one.
    for position = math.random(4), #Stalls.KINDS, 4 do
      expect_survival(stalls, Stalls.KINDS[position], options.stall_tolerance_ms)
    end
  end, LONG)
end

t.it(
  "after a host failure, a worker moves within 20 s and other work within 25 s [slow]",
  function()
    local stalls <close> = Stalls.start {}
    local failover_ms = stalls:fail_host(30000)
    for _, work in ipairs(Stalls.WORK) do
      t.le(failover_ms(work), work.name == "worker" and 20000 or 25000, work.name)
    end
    t.le(failover_ms(Stalls.VIP), 7000)
  end,
  LONG
)

t.it("with a tolerance of 3 s, a failover takes at most 3 s more than in 0.6.0 [slow]", function()
  local stalls <close> = Stalls.start { stall_tolerance_ms = 3000 }
  local failover_ms = stalls:fail_host(30000)
  for _, work in ipairs(Stalls.WORK) do
    t.le(failover_ms(work), work.former_failover_ms + 3000, work.name)
  end
end, LONG)

-- Starts a singleton on n1 whose program and cleanup command both hang.
local function start_stubborn(tolerance_ms, cleanup_ms)
  local c = t.cluster { stall_tolerance_ms = tolerance_ms }
  c:program("work", { ignores_stop = true })
  c:program "undo"
  c:program "obedient" -- Its end marks the start of the grace period.
  c:start()
  c:wait_leader()
  t.ok(c:node(1):eval(([[
    return mk.singleton("role", function()
      mk.exec.defer({ "undo" }, { timeout_ms = %s })
      mk.task.spawn(mk.exec.run, { "obedient" })
      mk.exec.run { "work" }
    end) and true ]]):format(cleanup_ms)))
  c:run_for(3000)
  return c
end

for _, tolerance_ms in ipairs { 2000, 30000 } do
  t.it(("a tolerance of %d ms changes no grace period or timeout"):format(tolerance_ms), function()
    local c <close> = start_stubborn(tolerance_ms)
    c:isolate(1)
    c:run_for(tolerance_ms + 10000)
    local signaled, cleanup = c:programs("obedient")[1], c:programs("undo")[1]
    -- The last 50 ms of the grace period are reserved for deferred functions.
    t.le(math.abs(c:programs("work")[1].ended_ms - signaled.ended_ms - 1950), 20)
    t.le(math.abs(cleanup.ended_ms - cleanup.started_ms - 1800), 20)
  end)
end

t.it("the log warns if cleanup commands use up a part of the tolerance", function()
  for cleanup_ms, needed_ms in pairs { [1800] = false, [2000] = "23700" } do
    local c <close> = start_stubborn(TOLERANCE_MS, cleanup_ms)
    local log = t.ok(c:node(1):eval [[
      return mk.json.encode((require("moonkeeper.core").request("app_logs", "n1"))) ]])
    t.eq(log:match "needed_ttl_ms%D+(%d+)" or false, needed_ms)
  end
end)

t.it("the idle workers of a node write one entry every 2 s", function()
  local workers = {}
  for i = 1, 5 do
    workers[i] = { name = "w" .. i, argv = { "work" } }
  end
  local c <close> =
    t.cluster { n = 1, scripts = { "bundled:worker" }, config = { workers = workers } }
  c:program "work"
  c:start()
  c:run_for(15000)
  local first_index = c:node(1):commit_index()
  c:run_for(10000)
  t.le(c:node(1):commit_index() - first_index, 6)
end)

t.it("an idle singleton writes one entry every 2 s", function()
  local c <close> = start_stubborn(TOLERANCE_MS)
  c:run_for(12000)
  local first_index = c:node(1):commit_index()
  c:run_for(10000)
  t.le(c:node(1):commit_index() - first_index, 6)
end)

t.it("a renewal that times out is repeated at once, however long the lease is", function()
  local c <close> = t.cluster {}
  c:start()
  c:wait_leader()
  -- The first renewal is sent after 1 s, and times out after a third of the TTL.
  t.ok(c:node(1):eval [[
    return mk.task.spawn(function()
      lease = mk.lease.grant(90000, { renew_ms = 1000 })
      mk.task.event():wait()
    end) and true ]])
  c:run_for(100)
  c:isolate(1)
  c:run_for(31100)
  c:heal()
  c:run_for(1500)
  t.ge(c:node(1):eval "lease:remaining_ms()", 70000)
end)
