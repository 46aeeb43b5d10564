-- The app manager: a rollout always ends, all nodes then run the current version, and a broken
-- version never becomes current.
local t = require "moonkeeper.test"
local wait_healthy = require "lib.wait_healthy"

t.requires "sim"

local DIRECTORY = "tests/scenarios/scripts/deployed"
-- A redeployment would replace the version under test.
local FAULTS = {
  "crash",
  "power_loss",
  "restart",
  "pause",
  "partition",
  "clock_step",
  "transfer",
  "lose_request",
  "lose_reply",
}

local function wait(c, message, condition)
  return c:run_until(function()
    c:run_for(200)
    return condition()
  end, 120000, message)
end

-- Deploys the label "two" over "one" under faults. Returns the cluster and the label that is then
-- current.
local function explore_rollout(config)
  local c = t.cluster {}
  c:allow_errors "cannot start"
  c:allow_errors "leader work failed"
  c:start()
  c:run_for(1000) -- A node whose links are not up yet would be treated as offline.
  t.ok(c:deploy("app", DIRECTORY, { config = { label = "one" }, trial_ms = 0 }))
  config.label = "two"
  t.ok(c:deploy("app", DIRECTORY, { config = config, trial_ms = 3000, wait = false }))
  c:explore { for_ms = 10000, faults = FAULTS }
  local app = wait(c, "the rollout ends", function()
    local found = c:query("mk.apps", "history", { name = "app" })
    return found and not found.rollout and found
  end)
  local label = ({ "one", "two" })[app.current.version]
  for _, node in ipairs(c:nodes()) do
    wait(c, ("%s serves %s"):format(node, label), function()
      local response = node:http("GET", "/label")
      return response and response.body == label
    end)
  end
  return c, label
end

t.it("all nodes agree on the outcome of a rollout", function()
  local c <close> = explore_rollout {}
  wait_healthy(c, 120000)
end, { timeout_ms = 600000 })

for _, fault in ipairs { "load", "leader" } do
  t.it(("a version with the fault '%s' is rolled back"):format(fault), function()
    local c <close>, label = explore_rollout { fault = fault } -- luacheck: ignore c
    t.eq(label, "one")
  end, { timeout_ms = 600000 })
end
