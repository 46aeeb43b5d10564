-- One table of faults and their outcomes, for cron and both kinds of tasks. The apps are deployed
-- and have the default timeouts.
local t = require "moonkeeper.test"

t.requires "sim"

local RUN_MS = 40000 -- longer than finish_ms

local function each_node(c, action)
  for id = 1, c.n do
    c[action](c, id)
  end
end

-- `effect` is what the fault does to the attempt: "none", "planned" (stopped, and not counted) or
-- "lost". `signal` ends its program, and `within_ms` limits the time from the fault to the next
-- start.
local FAULTS = {
  {
    name = "leadership transfers",
    effect = "none",
    inject = function(c)
      for _ = 1, 3 do
        t.ok(c:transfer(c:wait_leader().id % 3 + 1))
      end
    end,
  },
  {
    name = "a short pause",
    effect = "none",
    inject = function(c, id)
      c:pause(id)
      c:run_for(4000)
      c:resume(id)
    end,
  },
  {
    name = "changed settings",
    effect = "none",
    inject = function(_, _, deploy)
      deploy "changed"
    end,
  },
  {
    name = "a drain",
    effect = "none",
    inject = function(c, id)
      t.ok(c:drain(id, 2 * RUN_MS))
    end,
  },
  {
    name = "a hung disk",
    effect = "none",
    inject = function(c, id)
      c:disk(id, "stall", { ms = 600000 })
    end,
  },
  {
    name = "a restart of the app",
    effect = "planned",
    signal = "INT",
    within_ms = 2000,
    inject = function(c, id)
      t.ok(c:reload(id, { force = true }))
    end,
  },
  {
    name = "a shutdown",
    effect = "planned",
    signal = "INT",
    within_ms = 32000,
    inject = function(c, id)
      c:stop(id)
    end,
  },
  {
    name = "a shutdown of all nodes",
    effect = "planned",
    signal = "INT",
    inject = function(c, id)
      for offset = 0, 2 do
        c:stop((id + offset) % 3 + 1)
      end
      each_node(c, "start")
    end,
  },
  {
    name = "a process exit",
    effect = "lost",
    within_ms = 3000,
    inject = function(c, id)
      c:crash(id)
    end,
  },
  {
    name = "a host failure",
    effect = "lost",
    within_ms = 25500,
    inject = function(c, id)
      c:crash(id, { host = true })
    end,
  },
  {
    name = "a partition",
    effect = "lost",
    signal = "INT",
    within_ms = 25500,
    may_overlap = true,
    inject = function(c, id)
      c:isolate(id)
      c:run_for(25000)
      c:heal()
    end,
  },
  {
    name = "a long loss of the quorum",
    effect = "lost",
    signal = "INT",
    only_if_exclusive = true,
    inject = function(c)
      each_node(c, "isolate")
      c:run_for(25000)
      c:heal()
    end,
  },
}

local WORKLOADS = {
  { name = "cron", script = "cron", exclusive = true, slot = "now" },
  {
    name = "cron with requeue",
    script = "cron",
    exclusive = true,
    slot = "now",
    requeue = true,
    sets = true,
  },
  { name = "tasks", script = "tasks", requeue = true },
  {
    name = "exclusive tasks without requeue",
    script = "tasks",
    exclusive = true,
    requeue = false,
    sets = true,
  },
}

local function build_config(workload, retries, change)
  local job = { argv = { "work", change }, retries = retries, stop_signal = "INT" }
  if workload.sets then
    job.exclusive, job.requeue = workload.exclusive, workload.requeue
  end
  local config = { stop_ms = change and 4000 }
  if workload.script == "tasks" then
    config.kinds = { job = job, added = change and { argv = { "work" } } }
  else
    job.name, job.schedule = "job", "@yearly"
    config.jobs = { job, change and { name = "added", schedule = "@yearly", argv = { "work" } } }
  end
  return config
end

-- Returns the finished run, the programs, and the time of the fault.
local function run_with_fault(c, workload, fault, retries)
  local function deploy(change)
    local config = build_config(workload, retries, change)
    t.ok(
      c:deploy(workload.script, "bundled:" .. workload.script, { config = config, trial_ms = 500 })
    )
  end
  c:program("work", function()
    return { run_ms = #c:programs() == 1 and RUN_MS or 10 }
  end)
  c:start()
  deploy()
  local args = { queue = workload.script, kind = "job", slot = workload.slot }
  args = { queue = workload.script, id = t.ok(c:propose("mk.jobs", "submit", args)).id }
  local first = c:run_until(function()
    return c:programs()[1]
  end, 5000, "the first start")
  c:run_for(1000)
  local fault_ms = c:now_ms()
  fault.inject(c, first.node, deploy)
  local run = c:run_until(function()
    c:run_for(2000)
    local found = c:wait_leader():query("mk.jobs", "run", args)
    return found and found.ended_ms and found
  end, 2 * RUN_MS, "the run finishes")
  return run, c:programs(), fault_ms
end

local function check(workload, fault, retries)
  local c <close> = t.cluster { n = 3 }
  local run, programs, fault_ms = run_with_fault(c, workload, fault, retries)
  local is_exclusive = workload.exclusive or retries > 0
  if fault.effect == "none" or fault.only_if_exclusive and not is_exclusive then
    return t.eq({ run.state, run.attempt, #programs, programs[1].code }, { "done", 1, 1, 0 })
  end
  if fault.signal then
    t.eq(programs[1].signal, fault.signal)
  end
  t.eq(run.failures or 0, fault.effect == "lost" and 1 or 0, "counted attempts")
  if retries == 0 and not (fault.effect == "planned" and workload.requeue) then
    return t.eq({ run.outcome, #programs }, { "interrupted", 1 })
  end
  t.eq({ run.state, run.attempt, #programs }, { "done", 2, 2 })
  t.le(programs[2].started_ms - fault_ms, fault.within_ms or math.huge)
  if is_exclusive or not fault.may_overlap then
    c:check_no_overlap { program = "work" }
  end
  c:check_token_order { program = "work" }
end

for _, workload in ipairs(WORKLOADS) do
  t.describe(workload.name, function()
    for _, fault in ipairs(FAULTS) do
      for retries = 0, fault.effect == "none" and 0 or 1 do
        local is_variant = workload.script == "cron" and workload.sets
        if not is_variant or fault.effect == "planned" and retries == 0 then
          local is_quick = workload.name == "cron" and retries == 0
          local mark = is_quick and "" or " [slow]"
          t.it(("%s with %d retries%s"):format(fault.name, retries, mark), function()
            check(workload, fault, retries)
          end, { seeds = 1, timeout_ms = 300000 })
        end
      end
    end
  end)
end
