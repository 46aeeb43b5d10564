-- A cluster in which n1 runs every kind of work with its default lease, and the stalls to test it
-- with.
local Hosts = require "lib.systemd_hosts"
local t = require "moonkeeper.test"
local tasks = require "lib.tasks"

local HOLDER, ALL_NODES = 1, { 1, 2, 3 }
local UNIT, ADDRESS, VIP = "web.service", "10.0.0.100", "10.0.0.101"
local LABELS = { "work" }
local MIDNIGHT_MS = 1704067200000

local Stalls = { HOLDER = HOLDER }
Stalls.__index = Stalls

-- The kinds of work that stall_tolerance_ms covers. Each runs the program of its name, or else has
-- a `part` on its host. `former_failover_ms` bounds the failover of release 0.6.0.
Stalls.WORK = {
  { name = "worker", former_failover_ms = 7400 },
  { name = "service", part = UNIT, former_failover_ms = 8300 },
  { name = "service_without_units", part = ADDRESS, former_failover_ms = 6300 },
  { name = "singleton", former_failover_ms = 11300 },
  { name = "singleton_with_cleanup", former_failover_ms = 11300 },
  { name = "lock", former_failover_ms = 11300 },
  { name = "cron_run", former_failover_ms = 18400 },
  { name = "exclusive_task", former_failover_ms = 18400 },
  { name = "task", former_failover_ms = 17500, may_overlap = true },
}
Stalls.VIP = { name = "vip", part = VIP }

local function program(name, settings)
  settings.argv, settings.labels = { name }, LABELS
  return settings
end

-- The configurations of the bundled scripts.
local CONFIGS = {
  worker = { workers = { program("worker", { name = "w" }) } },
  service = {
    services = {
      {
        name = "web",
        units = { UNIT },
        addresses = { { address = "10.0.0.99/24", interface = "eth0" } },
        labels = LABELS,
      },
      {
        name = "address",
        addresses = { { address = ADDRESS .. "/24", interface = "eth0" } },
        labels = LABELS,
      },
    },
  },
  vip = { addresses = { { address = VIP .. "/24", interface = "eth0", labels = LABELS } } },
  cron = { jobs = { program("cron_run", { name = "nightly", schedule = "@daily", retries = 9 }) } },
  tasks = {
    kinds = {
      exclusive_task = program("exclusive_task", { exclusive = true, retries = 9 }),
      task = program("task", { retries = 9 }),
    },
  },
}

local function pause(c, ids, ms)
  for _, id in ipairs(ids) do
    c:pause(id)
  end
  c:run_for(ms)
  for _, id in ipairs(ids) do
    c:resume(id)
  end
end

local function cut_off(c, ids, ms)
  for _, id in ipairs(ids) do
    c:isolate(id)
  end
  c:run_for(ms)
  c:heal()
end

local function block_disks(c, ids, ms)
  for _, id in ipairs(ids) do
    c:disk(id, "stall", { ms = ms })
    c:disk(id, "stall", { ms = ms, of = "scripts" })
  end
  c:run_for(ms)
end

local FAULTS = {
  { name = "a pause", inject = pause },
  { name = "a network outage", inject = cut_off },
  { name = "a blocked disk", inject = block_disks },
}
local VICTIMS = {
  { name = "the holder as a follower", ids = { HOLDER }, leader = 2 },
  { name = "the holder as the leader", ids = { HOLDER }, leader = HOLDER },
  { name = "the other hosts", ids = { 2, 3 }, leader = 2 },
  { name = "all hosts", ids = ALL_NODES, leader = 2 },
}

-- Every fault on every choice of victims.
Stalls.KINDS = {}
for _, fault in ipairs(FAULTS) do
  for _, victims in ipairs(VICTIMS) do
    local name = ("%s on %s"):format(fault.name, victims.name)
    table.insert(Stalls.KINDS, { name = name, inject = fault.inject, victims = victims })
  end
end

function Stalls:__close()
  self.c:close()
end

--- Returns the node that runs the latest instance of the work and the time of its start, or nil.
function Stalls:find(work)
  if work.part then
    local period = self.net:find(work.part) or {}
    return period.node, period.from_ms
  end
  local run = table.remove(self.c:programs(work.name))
  if run and not run.ended_ms then
    return run.node, run.started_ms
  end
end

--- Returns the number of starts of the work, after checking that it has never run twice at once.
function Stalls:count_starts(work)
  if work.part then
    return self.net:count_periods(work.part)
  end
  if not work.may_overlap then
    self.c:check_no_overlap { program = work.name }
  end
  return #self.c:programs(work.name)
end

--- Returns true if the first instance of the work is still running.
function Stalls:has_survived(work)
  return self:count_starts(work) == 1 and self:find(work) == HOLDER
end

function Stalls:wait_running(timeout_ms)
  for _, work in ipairs(Stalls.WORK) do
    self.c:run_until(function()
      self.c:run_for(100)
      return self:find(work)
    end, timeout_ms, work.name .. " runs")
  end
end

-- Chooses the leader, and waits for a random phase of the renewals.
local function prepare(self, leader)
  t.ok(self.c:transfer(leader))
  self.c:run_for(math.random(1000, 4000))
end

--- Injects one of Stalls.KINDS, and returns when all leases have been renewed or given up.
function Stalls:stall(kind, ms)
  prepare(self, kind.victims.leader)
  kind.inject(self.c, kind.victims.ids, ms)
  self.c:run_for(100) -- A stalled leader steps down only once it runs again.
  self.c:wait_leader(20000)
  self.c:run_for(4000)
end

--- Cuts the power of the holder while it is the leader, and waits for wait_ms. Returns a function
--- that gives the time that a kind of work took to start on another host.
function Stalls:fail_host(wait_ms)
  prepare(self, HOLDER)
  local failed_ms = self.c:now_ms()
  self.c:crash(HOLDER, { host = true })
  self.c:run_for(wait_ms)
  return function(work)
    t.eq(self:count_starts(work), 2, work.name .. " has moved")
    local _, started_ms = self:find(work)
    return started_ms - failed_ms
  end
end

--- Starts a cluster with the given t.ClusterOptions, and deploys the work. If tolerance_ms is
--- given, each piece of work gets it as its own stall_tolerance_ms.
function Stalls.start(options, tolerance_ms)
  local hosts = Hosts.new(options)
  local c = hosts.c
  local self = setmetatable({ c = c, net = hosts.net }, Stalls)
  for _, work in ipairs(Stalls.WORK) do
    c:program(work.name)
  end
  c:program("undo", { run_ms = 10 })
  c:set_wall(nil, MIDNIGHT_MS - 20000)
  c:start()
  c:wait_leader()
  -- The other nodes get the label only when all work has started.
  t.ok(c:set_labels(HOLDER, LABELS))
  t.ok(
    c:deploy(
      "own",
      "tests/scenarios/scripts/default_leases.lua",
      { config = { stall_tolerance_ms = tolerance_ms }, trial_ms = 0 }
    )
  )
  for _, name in ipairs { "cron", "tasks", "worker", "service", "vip" } do
    local _, entries = next(CONFIGS[name])
    for _, entry in pairs(entries) do
      entry.stall_tolerance_ms = tolerance_ms
    end
    t.ok(c:deploy(name, "bundled:" .. name, { config = CONFIGS[name], trial_ms = 0 }))
  end
  tasks.submit(c, { kind = "exclusive_task" })
  tasks.submit(c, { kind = "task" })
  self:wait_running(30000)
  for _, id in ipairs(ALL_NODES) do
    t.ok(c:set_labels(id, LABELS))
  end
  return self
end

return Stalls
