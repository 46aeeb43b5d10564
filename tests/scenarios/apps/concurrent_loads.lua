-- A node loads and stops different apps independently of each other.
local t = require "moonkeeper.test"

local SCRIPT = "tests/scenarios/scripts/lingering.lua"
local SIM = { modes = { "sim" }, timeout_ms = 120000 }

local function start(scripts)
  local c = t.cluster { n = 1, scripts = scripts }
  c:start()
  c:wait_leader()
  c:run_for(1000)
  return c
end

local function deploy(c, name, config, wait)
  return c:deploy(name, SCRIPT, { config = config, trial_ms = 0, wait = wait })
end

local function expect_prompt_deployment(c)
  c:run_for(500)
  local began_ms = c:now_ms()
  t.ok(deploy(c, "other", {}))
  t.le(c:now_ms() - began_ms, 2000)
end

t.describe("a deployment does not wait", function()
  t.it("for an app that loads slowly", function()
    local c <close> = start()
    t.ok(deploy(c, "slow", { load_ms = 4500 }, false))
    expect_prompt_deployment(c)
  end, SIM)

  t.it("for an app that stops slowly", function()
    local c <close> = start()
    t.ok(deploy(c, "slow", { stop_ms = 20000 }))
    c:run_for(1000)
    t.ok(deploy(c, "slow", {}, false))
    expect_prompt_deployment(c)
  end, SIM)

  t.it("for the reload of a local app", function()
    local c <close> = start { { script = SCRIPT, config = { stop_ms = 8000 } } }
    local reload = require("moonkeeper").task.spawn(c.reload, c, 1, { force = true })
    expect_prompt_deployment(c)
    reload:join()
  end, SIM)
end)

t.it("a reload waits for the load of an app with the same name", function()
  local c <close> = start()
  c:allow_errors "has the same name"
  t.ok(deploy(c, "lingering", { load_ms = 2000 }, false))
  c:run_for(500)
  t.match(t.ok(c:reload(1, { scripts = { SCRIPT } }))[1].error, "a deployed app has the same name")
end, SIM)

t.it("two apps that load at once cannot handle the same topic", function()
  local c <close> = start()
  c:allow_errors "already handles"
  t.ok(deploy(c, "first", { topic = "jobs", load_ms = 4000 }, false))
  c:run_for(500)
  local _, err = deploy(c, "second", { topic = "jobs" })
  t.match(t.ok(err).message, "'first' already handles topic")
end, SIM)
