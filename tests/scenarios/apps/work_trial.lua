-- A deployment succeeds only if its work runs; see job.roster. failure_rule.lua has the cases for
-- each kind of singleton, and tests/real/apps/apps.py those that are refused before the rollout.
local t = require "moonkeeper.test"
local singleton = require "lib.singleton"

t.requires "sim"

local LONG = { timeout_ms = 400000 }

local function start(n)
  local c = t.cluster { n = n }
  c:program "a"
  c:program("exits", { run_ms = 500, code = 3 })
  c:start()
  c:wait_leader()
  return c
end

local function worker(name, settings)
  settings = settings or {}
  settings.name, settings.argv = name, settings.argv or { "a", name }
  return settings
end

local function deploy(c, workers, trial_ms)
  return c:deploy(
    "worker",
    "bundled:worker",
    { config = { workers = workers }, trial_ms = trial_ms or 1000 }
  )
end

local function expect_rejection(pattern, accepted, err)
  t.eq(accepted, nil)
  t.match(err.message, pattern)
end

t.it("the rejection of a broken version does not suggest skipping the trial", function()
  local c <close> = start(1)
  local accepted, err = deploy(c, { worker("a", { argv = { "exits" } }) })
  expect_rejection("exited with code 3", accepted, err)
  t.ok(not err.message:find("--trial", 1, true), err.message)
end)

t.it(
  "one failure is tolerated, but two are not, even if the work has stayed up in between [slow]",
  function()
    local c <close> = start(1)
    c:program("once", function()
      return { run_ms = #c:programs "once" > 1 and math.huge or 0 }
    end)
    t.ok(deploy(c, { worker("a", { argv = { "once" } }) }))
    c:program("often", { run_ms = 3000, code = 1 })
    expect_rejection(
      "worker/a has failed on n1: exited",
      deploy(c, { worker("a", { argv = { "often" } }) }, 10000)
    )
  end
)

t.it("an offline node does not excuse an account that no node allows [slow]", function()
  local c <close> = start()
  t.ok(deploy(c, { worker "a" }))
  c:stop(3)
  c:run_for(3000)
  expect_rejection("account nobdy", deploy(c, { worker("a", { user = "nobdy" }) }))
end)

for broken = 1, 3 do
  t.it(("new work is accepted if it fails only on n%d [slow]"):format(broken), function()
    local c <close> = start()
    local healthy = c:leader().id == broken and broken % 3 + 1 or c:leader().id
    c:program("picky", function(node)
      return { run_ms = node.id == broken and 0 or math.huge, code = 1 }
    end)
    t.ok(
      deploy(c, { worker("a", { argv = { "picky" }, nodes = { "n" .. broken, "n" .. healthy } }) })
    )
  end, { seeds = 2 })
end

t.it("a failure from which the work has recovered does not prolong later trials [slow]", function()
  local c <close> = start()
  c:program("late", function()
    return { run_ms = #c:programs "late" > 2 and math.huge or 5000, code = 1 }
  end)
  t.ok(deploy(c, { worker("a", { argv = { "late" } }) }, 0))
  c:run_for(40000)
  local began_ms = c:now_ms()
  t.ok(deploy(c, { worker("a", { argv = { "late", "2" } }) }))
  t.lt(c:now_ms() - began_ms, 8000)
end)

t.it("a failure of the work ends a long trial early", function()
  local c <close> = start(1)
  expect_rejection(
    "exited with code 3",
    deploy(c, { worker("a", { argv = { "exits" } }) }, 3600000)
  )
end)

t.it("work that is down does not exempt new or working neighbors [slow]", function()
  local c <close> = start()
  local down, waiting =
    worker("down", { argv = { "exits" } }), worker("waiting", { labels = { "ssd" } })
  t.ok(deploy(c, { down, waiting, worker "a" }, 0))
  c:run_for(3000)
  t.ok(deploy(c, { down, waiting, worker "a", worker "b" }))
  expect_rejection("worker/a", deploy(c, { down, waiting, worker("a", { argv = { "exits" } }) }))
  expect_rejection(
    "worker/new",
    deploy(c, { down, waiting, worker("new", { argv = { "exits" } }) })
  )
  t.ok(c:set_labels(2, { "ssd" }))
  c:run_until(function()
    for _, run in ipairs(c:programs "a") do
      if run.arguments == "waiting" then
        return true
      end
    end
  end, 3000, "the start of the work that has waited for a label")
end, LONG)

for _, absence in ipairs { "stop", "drain" } do
  t.it(
    ("after a %s of its only node, work is exempt unless it is new [slow]"):format(absence),
    function()
      local c <close> = start()
      t.ok(deploy(c, { worker "a" }))
      c[absence](c, 3)
      c:run_for(3000)
      local absent = worker("a", { nodes = { "n3" } })
      expect_rejection(
        "worker/b does not run",
        deploy(c, { worker "a", worker("b", { nodes = { "n3" } }) })
      )
      t.ok(deploy(c, { absent }))
    end,
    LONG
  )
end

t.it("a trial waits for the lease of a holder that has failed [slow]", function()
  local c <close> = start()
  t.ok(deploy(c, { worker("a", { lease_ms = 20000 }) }))
  c:crash(singleton.wait_for(c, "a").node, { host = true })
  c:run_for(2500)
  expect_rejection("exited with code 3", deploy(c, { worker("a", { argv = { "exits" } }) }))
end, LONG)

t.it("a trial fails if the holder key names an unknown node [slow]", function()
  local c <close> = start(1)
  t.ok(c:propose("kv", "set", { key = "lock/singleton/worker/a/holder", value = "n9" }))
  expect_rejection("worker/a does not run", deploy(c, { worker "a" }))
  t.ok(deploy(c, { worker "a" }, 0))
  c:run_for(23000)
  t.match(c:node(1):status().problems[1].cause, "held by n9, which is not a member")
end)

t.it("a trial fails if a start never ends [slow]", function()
  local c <close> = start(1)
  expect_rejection(
    "has not started within",
    c:deploy("web", "tests/scenarios/scripts/endless_start.lua", { trial_ms = 1000 })
  )
end, LONG)

t.it("a trial waits for a slow stop on the last node [slow]", function()
  local c <close> = start()
  c:program("a", { stop_ms = 40000 })
  local function version(number)
    return { worker("a", { stop_ms = 100000, env = { V = number } }) }
  end
  t.ok(deploy(c, version "1"))
  t.ok(deploy(c, version "2"))
end, LONG)

for script, wrap in pairs {
  cron = function(job)
    job.name, job.schedule = "report", "@yearly"
    return { jobs = { job } }
  end,
  tasks = function(kind)
    return { kinds = { report = kind } }
  end,
  worker = function(entry)
    return { workers = { worker("report", entry) } }
  end,
} do
  t.it(
    ("bundled:%s is rejected if no node may run its work, unless none could [slow]"):format(script),
    function()
      local c <close> = start()
      local function try(settings, trial_ms)
        settings.argv = { "a" }
        return c:deploy(
          script,
          "bundled:" .. script,
          { config = wrap(settings), trial_ms = trial_ms or 1000 }
        )
      end
      t.ok(try { nodes = { "n2", "n9" } })
      expect_rejection("report: no member matches its nodes %(n9%)", try { nodes = { "n9" } })
      expect_rejection("runner@www%-data", try { user = "www-data" })
      t.ok(try({ labels = { "ssd" } }, 0))
      t.ok(try { labels = { "ssd" }, cwd = "/" })
    end,
    LONG
  )
end

t.it("the failures of a rejected version do not blame a host under the next one [slow]", function()
  local c <close> = start(3)
  expect_rejection("has failed", deploy(c, { worker("a", { argv = { "exits" } }) }))
  t.ok(deploy(c, { worker "a" }))
  for id = 1, 3 do
    t.eq(t.ok(c:node(id):status()).problems, {})
  end
end, LONG)

t.it("the failures of a rejected version do not excuse a later one [slow]", function()
  local c <close> = start(1)
  local broken = { worker("a", { argv = { "exits" } }) }
  t.ok(deploy(c, { worker "a" }))
  expect_rejection("has failed", deploy(c, broken))
  t.ok(deploy(c, { worker("a", { env = { V = "3" } }) }, 0))
  expect_rejection("has failed", deploy(c, broken))
end, LONG)

t.it("a scenario can deploy twice within a millisecond [slow]", function()
  local c <close> = start(1)
  for version = 1, 10 do
    local workers = { worker("a", { env = { V = tostring(version) } }) }
    t.eq(deploy(c, workers, 0), version)
    t.eq(deploy(c, workers, 0), version) -- An unchanged deployment takes almost no time.
  end
end, { seeds = 10 })

t.it("the check of a worker has the worker's environment", function()
  local c <close> = start(1)
  c:program("check", function(_, _, process)
    return { run_ms = 1, code = process.env.PORT and 0 or 1 }
  end)
  t.ok(deploy(c, { worker("a", { env = { PORT = "80" }, check = { argv = { "check" } } }) }))
end, LONG)

for _, kind in ipairs { "leader", "singleton" } do
  t.it(
    ("%s work that must be killed does not fail the next version [slow]"):format(kind),
    function()
      local c <close> = start(1)
      c:program("hangs", { ignores_stop = true })
      c:allow_errors "in time"
      for _, program in ipairs { "hangs", "a" } do
        local work = { name = "work", kind = kind, argv = { program } }
        t.ok(
          c:deploy(
            "app",
            "tests/scenarios/scripts/changing.lua",
            { config = { hooks = {}, fixed = {}, reconciled = { work } }, trial_ms = 4000 }
          )
        )
      end
      t.eq(#c:check_no_overlap { program = { "hangs", "a" } }, 2)
    end,
    LONG
  )
end

-- Runs the worker "a" on a holder, and changes it to `argv`. The holder's host loses power either
-- before that deployment, or after two nodes have loaded it. Returns the state of the new version.
local function change_around_power_loss(holder, moment, reboots, argv)
  local c <close> = start()
  t.ok(deploy(c, { worker("a", { nodes = { "n" .. holder } }) }))
  t.ok(deploy(c, { worker "a" }))
  local function lose_power()
    c:crash(holder, { host = true })
    if reboots then
      c:restart(holder)
    end
  end
  if moment == "before" then
    lose_power()
    c:run_for(3000)
  end
  local config, began_ms = { workers = { worker("a", { argv = argv }) } }, c:now_ms()
  t.ok(c:deploy("worker", "bundled:worker", { config = config, trial_ms = 1000, wait = false }))
  if moment == "during" then
    c:run_until(function()
      return c:events({ name = "config_change", since_ms = began_ms })[2]
    end, 10000)
    c:run_for(600) -- They find the holder stable, under the old version.
    lose_power()
  end
  local history
  repeat
    c:run_for(1000)
    history = c:query("mk.apps", "history", { name = "worker" })
  until history and not history.rollout
  return history.versions[#history.versions].state
end

-- The holder's key outlasts its host, so the other nodes see no change until the lease has expired.
for holder = 1, 3 do
  for _, reboots in ipairs { true, false } do
    local fault = ("n%d %s"):format(holder, reboots and "reboots" or "loses power")
    t.it(
      ("broken work is rejected if its holder %s during the rollout [slow]"):format(fault),
      function()
        t.eq(change_around_power_loss(holder, "during", reboots, { "exits" }), "failed")
      end,
      LONG
    )
    t.it(
      ("healthy work is accepted if its holder %s before the rollout [slow]"):format(fault),
      function()
        t.eq(change_around_power_loss(holder, "before", reboots, { "a", "changed" }), "accepted")
      end,
      LONG
    )
  end
end

t.it("a broken link to the holder does not fail a version that keeps its work [slow]", function()
  local c <close> = start()
  local holder = c:leader().id % 3 + 1
  local kept = worker("a", { nodes = { "n" .. holder } })
  t.ok(deploy(c, { kept }))
  c:cut(holder, holder % 3 + 1)
  c:cut(holder % 3 + 1, holder)
  t.ok(deploy(c, { kept, worker("b", { nodes = { "n" .. c:leader().id } }) }))
end, LONG)
