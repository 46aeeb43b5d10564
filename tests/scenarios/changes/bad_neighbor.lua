-- Runs an app that always fails beside healthy leader-only work, which must never restart because
-- of it.
local t = require "moonkeeper.test"
local versions = require "versions"

local SCRIPT = "tests/scenarios/scripts/neighbor.lua"
local FAILURES = { "work", "work", "timer", "main_chunk" }
local RECOVERY_MS = 10000 -- The leadership can still move shortly after a fault has been healed.
local WATCH_MS = 75000 -- longer than any wait of the leadership rule

local bad_neighbor = { APPS = { "failing", "healthy" } }

--- Deploys both apps. Returns a description of the failure.
function bad_neighbor.deploy(c)
  c:program("primary", {})
  t.ok(c:propose("kv", "set", { key = "neighbor/fails", value = false }))
  local healthy = { settle_ms = versions.pick { 0, 3000 } }
  local failing =
    { fails_in = versions.pick(FAILURES), after_ms = versions.pick { 10, 3000, 12000 } }
  t.ok(c:deploy("healthy", SCRIPT, { config = healthy, trial_ms = 0 }))
  t.ok(c:deploy("failing", SCRIPT, { config = failing, trial_ms = 0 }))
  t.ok(c:propose("kv", "set", { key = "neighbor/fails", value = true }))
  return ("its %s fails after %d ms"):format(failing.fails_in, failing.after_ms)
end

--- Checks that the healthy work keeps running during fn() and afterward. No fault may be active.
function bad_neighbor.watch(c, fn)
  c:run_for(RECOVERY_MS)
  local latest = #c:programs "primary"
  fn()
  c:run_for(WATCH_MS)
  local run = t.ok(c:programs("primary")[latest])
  if run.ended_ms then
    t.fail(("healthy work beside a failing app was stopped at %.0f ms"):format(run.ended_ms))
  end
end

return bad_neighbor
