-- Injects overlapping random faults for a given time, then restores the cluster.
--
--   chaos.run(c, { seconds = 60 })
--
-- The seed determines the fault schedule. At most one fault is active on each node and one on the
-- network, but any number of nodes can be faulty at the same time. Clock drift stays within the 10%
-- that leases tolerate, so all lease guarantees must hold.
local mk = require "moonkeeper"

local chaos = {}

local CLOCK_PPM_MAX = 99000 -- just below the drift that leases tolerate

-- Returns a private xorshift64* generator, so that a test's use of math.random does not affect the
-- faults.
local function generator(seed)
  local state = seed * 0x9E3779B97F4A7C15 | 1
  return function(min, max)
    state = state ~ state >> 12
    state = state ~ state << 25
    state = state ~ state >> 27
    return min + (state * 0x2545F4914F6CDD1D >> 33) % (max - min + 1)
  end
end

-- Returns a log-uniformly distributed integer in the range.
local function log_uniform(random, range)
  local doublings = math.log(range[2] / range[1], 2)
  return math.floor(range[1] * 2 ^ (doublings * random(0, 1000) / 1000))
end

-- Node faults

-- `begin` injects a fault into a running node, and `finish` reverts it.
local node_faults = {
  crash = {
    begin = function(c, id)
      c:crash(id)
    end,
    finish = function(c, id)
      c:restart(id)
    end,
  },
  crash_host = { -- power loss, which discards unsynced writes
    begin = function(c, id)
      c:crash(id, { host = true })
    end,
    finish = function(c, id)
      c:restart(id)
    end,
  },
  crash_restart = { -- The guardian restarts the node immediately.
    begin = function(c, id)
      c:crash(id, { auto_restart = true })
    end,
    finish = function(c, id)
      if not c:node(id):alive() then
        c:restart(id)
      end
    end,
  },
  stop = { -- graceful shutdown
    begin = function(c, id)
      c:stop(id)
    end,
    finish = function(c, id)
      c:restart(id)
    end,
  },
  pause = {
    begin = function(c, id)
      c:pause(id)
    end,
    finish = function(c, id)
      c:resume(id)
    end,
  },
  clock = {
    sim_only = true,
    begin = function(c, id, random)
      c:skew(id, 0, random(-CLOCK_PPM_MAX, CLOCK_PPM_MAX))
    end,
    finish = function(c, id)
      c:skew(id, 0, 0)
    end,
  },
  transfer = { -- transfers leadership to this node or to a node that the leader selects
    begin = function(c, id, random)
      c:transfer(random(1, 3) > 1 and id or nil, { timeout_ms = 1000 })
    end,
    finish = function() end,
  },
}

-- Network faults

local function shuffled(c, random)
  local ids = {}
  for id = 1, c.n do
    table.insert(ids, random(1, id), id)
  end
  return ids
end

-- c:heal() reverts all of these faults.
local network_faults = {
  isolate = function(c, random)
    c:isolate(random(1, c.n))
  end,
  partition = function(c, random)
    local ids = shuffled(c, random)
    local first = random(1, c.n - 1)
    local left, right = table.move(ids, 1, first, 1, {}), table.move(ids, first + 1, c.n, 1, {})
    if random(1, 3) == 1 then
      right[#right + 1] = left[1] -- One node is connected to both sides.
    end
    c:partition(left, right)
  end,
  cut = function(c, random) -- one direction of a link, or of all links of a node
    local ids, what = shuffled(c, random), random(1, 3)
    for i = 2, what == 1 and 2 or c.n do
      if what == 3 then
        c:cut(ids[i], ids[1])
      else
        c:cut(ids[1], ids[i])
      end
    end
  end,
  slow = function(c, random)
    local ms = random(5, 150)
    c:delay(random(1, c.n), nil, 0, ms, { probability = random(2, 10) / 10 })
  end,
  loss = function(c, random)
    c:drop(nil, nil, random(1, 40) / 100)
  end,
}

-- Scheduling

local DEFAULTS = {
  "crash",
  "crash",
  "crash_host",
  "crash_restart",
  "stop",
  "pause",
  "pause",
  "clock",
  "transfer",
  "transfer",
  "isolate",
  "partition",
  "partition",
  "cut",
  "slow",
  "loss",
}

-- Returns the requested faults that the cluster's mode supports.
local function supported_faults(o, c)
  local names = {}
  for _, name in ipairs(o.faults or DEFAULTS) do
    local fault = node_faults[name]
    if not fault and not network_faults[name] then
      error("chaos.run: unknown fault " .. tostring(name), 3)
    end
    if c.mode == "sim" or not (fault and fault.sim_only) then
      names[#names + 1] = name
    end
  end
  if #names == 0 then
    error("chaos.run: none of these faults is supported in this mode", 3)
  end
  return names
end

-- Injects random faults, reverts them and waits for a leader. Returns the count of each fault, such
-- as { crash = 12, ... }. Options:
--   seconds   duration; default 60
--   faults    fault names, repeated to increase their weight; default DEFAULTS
--   every_ms  range of the interval between faults; default { 100, 4000 }
--   lasts_ms  range of the duration of a fault; default { 20, 8000 }
--   between   function(c, name) called before each fault
--   seed      random seed; derived from the test's seed by default
function chaos.run(c, o)
  o = o or {}
  local names = supported_faults(o, c)
  local random = generator(o.seed or math.random(1 << 31))
  local every_ms, lasts_ms = o.every_ms or { 100, 4000 }, o.lasts_ms or { 20, 8000 }
  local busy, counts, tasks = {}, {}, {}

  -- Each fault runs in its own task so that faults can overlap.
  local function inject(name, id, ms)
    local target, fault = id or "network", node_faults[name]
    busy[target] = true
    counts[name] = (counts[name] or 0) + 1
    tasks[#tasks + 1] = mk.task.spawn(function()
      if fault then
        fault.begin(c, id, random)
      else
        network_faults[name](c, random)
      end
      mk.task.sleep(ms)
      if fault then
        fault.finish(c, id)
      else
        c:heal()
      end
      busy[target] = nil
    end)
  end

  local end_ms = c:now_ms() + (o.seconds or 60) * 1000
  while c:now_ms() < end_ms do
    c:run_for(math.min(log_uniform(random, every_ms), math.max(1, end_ms - c:now_ms())))
    local name, id, ms = names[random(1, #names)], random(1, c.n), log_uniform(random, lasts_ms)
    if network_faults[name] then
      id = nil
    end
    if o.between then
      o.between(c, name)
    end
    if not busy[id or "network"] then
      inject(name, id, ms)
    end
  end
  for _, task in ipairs(tasks) do
    task:join()
  end
  c:heal()
  c:wait_leader(60000)
  return counts
end

return chaos
