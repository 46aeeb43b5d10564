-- Apps that were deployed under release 0.4. tests/real/upgrades/released_data.py tests the
-- commands on real ones.
local core = require "moonkeeper.core"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.requires "sim"

local SCRIPT = "tests/scenarios/scripts/deployed"
local OLD_SCRIPT = {
  path = "app/init.lua",
  config = {},
  files = { ["app/init.lua"] = "require('moonkeeper').kv.set('has_run', true)" },
}

local function worker(fields)
  fields.name, fields.argv = "w", { "work" }
  return { path = "bundled:worker", files = {}, config = { workers = { fields } } }
end

-- Stores a bundle without the field `api`. An earlier version of the state machine accepts it
-- without a rollout, unless trial_ms is given.
local function start(bundle, trial_ms, n)
  local source = t.ok(core.request("read_source", "lua/moonkeeper/machines/apps.sm.lua"))
    :gsub("\n  version = %d+,", "\n  version = 1,")
    :gsub(
      "return { version = number, id = id }",
      "if not args.trial_ms then finish(st, name) end %0"
    )
  local c = t.cluster { n = n or 1 }
  c:allow_errors()
  c:program("work", { run_ms = math.huge })
  c:start()
  local node = c:wait_leader()
  t.ok(node:eval(
    [[local mk = require "moonkeeper"
    assert(mk.fs.write("/secret", "sesame"))
    return require("moonkeeper.core").request("load", ..., {})]],
    source
  ))
  t.ok(c:propose("mk.apps", "deploy", {
    name = "app",
    bundle = mk.msgpack.encode(bundle),
    hash = "h",
    origin = bundle.path,
    trial_ms = trial_ms,
  }))
  c:run_for(3000)
  return c, node
end

local function has_run(c)
  return t.ok(c:query("kv", "get", { key = "has_run" })).value == true
end

local function state_of(status)
  for _, app in ipairs(status.apps) do
    if app.app == "app" then
      return app.state
    end
  end
end

local function expect_waiting(node, cause, remedy)
  local status = node:status()
  t.eq({ #status.problems, state_of(status) }, { 1 })
  local problem = status.problems[1]
  t.eq({ problem.code, problem.subject, problem.impact }, { "app_outdated", "app", "work" })
  t.eq(problem.details, { version = 1 })
  t.match(problem.cause, cause)
  t.match(problem.remedy, remedy or "")
end

local function expect_running(c, node)
  c:run_for(3000)
  local status = node:status()
  t.eq({ state_of(status), status.problems }, { "running", {} })
end

t.describe("a script from release 0.4", function()
  t.it("waits until it is removed", function()
    local c <close>, node = start(OLD_SCRIPT)
    expect_waiting(node, "deployed under release 0.4", "moonkeeper apps deploy app SOURCE")
    t.ok(c:remove_app "app")
    c:run_for(500)
    t.eq({ node:status().problems, has_run(c) }, { {}, false })
  end)

  t.it("runs neither after a failed deployment nor after a rollback [slow]", function()
    local c <close>, node = start(OLD_SCRIPT)
    t.eq(c:deploy("app", SCRIPT, { config = { fault = "on_reload" } }), nil)
    c:run_for(1000)
    expect_waiting(node, "version 1")
    t.ok(c:deploy("app", SCRIPT, { trial_ms = 5000, wait = false }))
    expect_running(c, node)
    t.ok(c:wait_rollout "app")
    t.ok(c:rollback "app") -- Only the command line refuses this.
    c:run_for(1000)
    expect_waiting(node, "version 1")
    t.eq(has_run(c), false)
  end)

  t.it("remains an error after restarts of the app and the node", function()
    local c <close>, node = start(OLD_SCRIPT)
    core.request("node_call", c.number, 1, "app_restart", { "n1", "app", false, 30000 })
    c:run_for(1000)
    expect_waiting(node, "version 1")
    c:stop(1)
    t.ok(c:restart(1))
    c:run_for(3000)
    expect_waiting(c:node(1), "version 1")
  end)

  t.it("fails a rollout that is in progress [slow]", function()
    local c <close> = start(OLD_SCRIPT, 1000)
    t.match(select(2, c:wait_rollout "app").message, "deployed under release 0.4")
    t.eq(has_run(c), false)
  end)

  t.it("does not hold up a drain [slow]", function()
    local c <close> = start(OLD_SCRIPT, nil, 3)
    t.ok(c:drain(c:wait_leader().id))
  end)
end)

t.describe("a bundled script from release 0.4 [slow]", function()
  t.it("runs if its settings are valid", function()
    local c <close>, node = start(worker {})
    expect_running(c, node)
  end)

  for name, env in pairs {
    ["without a secret"] = {},
    ["with one"] = { A = { from_file = "/secret" } },
  } do
    t.it("waits if it has a removed setting, " .. name, function()
      local c <close>, node = start(worker { sticky = true, env = env })
      local cause = "unknown key 'workers%[1%].sticky'"
      expect_waiting(node, cause, "moonkeeper apps deploy app bundled:worker %-%-config FILE")
      local failing = worker { restart_ms = 1, env = env }
      t.match(
        select(2, c:deploy("app", "bundled:worker", { config = failing.config })).message,
        "unknown key 'workers%[1%].restart_ms'"
      )
      c:run_for(1000)
      expect_waiting(node, cause)
      t.ok(
        c:deploy("app", "bundled:worker", { config = worker({ env = env }).config, trial_ms = 0 })
      )
      expect_running(c, node)
    end)
  end

  t.it("is retried if a referenced file is missing", function()
    local c <close>, node = start(worker { env = { A = { from_file = "/late" } } })
    local problem = node:status().problems[1]
    t.eq({ problem.code, problem.details }, { "app_not_deployed", { version = 1 } })
    t.ok(node:eval "return mk.fs.write('/late', 'x')")
    c:run_for(10000)
    expect_running(c, node)
  end)
end)

t.describe("the stored cron setting concurrency [slow]", function()
  local function settings(limit_name, limit)
    local jobs = {}
    for i, name in ipairs { "a", "b", "c" } do
      jobs[i] = { name = name, schedule = "* * * * *", argv = { "work" } }
    end
    return { [limit_name] = limit, jobs = jobs }
  end

  local function start_cron(limit)
    local config = settings("concurrency", limit)
    return start { api = 1, path = "bundled:cron", files = {}, config = config }
  end

  local function expect_runs(c, count)
    c:run_for(70000)
    local running = 0
    for _, run in ipairs(c:programs "work") do
      running = running + (run.ended_ms and 0 or 1)
    end
    t.eq({ state_of(c:node(1):status()), running }, { "running", count })
  end

  local function restart(c)
    c:crash(1, { host = true })
    c:start()
  end

  local LONG = { timeout_ms = 600000 }

  t.it("limits the runs, also after a restart and a rollback", function()
    local c <close> = start_cron(1)
    expect_runs(c, 1)
    restart(c)
    expect_runs(c, 1)
    t.ok(c:deploy("app", "bundled:cron", { config = settings("max_per_node", 2), trial_ms = 0 }))
    expect_runs(c, 2)
    t.ok(c:rollback "app")
    restart(c)
    expect_runs(c, 1)
  end, LONG)

  t.it("may be a reference", function()
    local c <close>, node = start_cron { from_file = "/limit", type = "number" }
    t.ok(node:write_file("/limit", "2"))
    expect_runs(c, 2)
  end, LONG)

  t.it("is refused in a new deployment", function()
    local c <close> = start_cron(1)
    local _, err = c:deploy("app", "bundled:cron", { config = settings("concurrency", 2) })
    t.match(err.message, "concurrency has been removed; rename it to max_per_node")
    _, err = c:deploy("app", "bundled:cron", { config = settings("concurency", 2) })
    t.match(err.message, "unknown key 'concurency'; expected one of")
    t.eq(err.message:find "concurrency", nil, "a removed setting is not suggested")
    expect_runs(c, 1)
  end, LONG)
end)
