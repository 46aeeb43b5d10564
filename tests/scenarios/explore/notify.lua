-- Every committed event is delivered, and none is resent after its delivery record is committed.
-- The checks use the test server's request log.
local t = require "moonkeeper.test"
local notices = require "lib.notices"
local wait_healthy = require "lib.wait_healthy"

-- With the default events, a schedule without a failover would send nothing.
local EVENTS = { "leader_elected", "quorum_lost", "quorum_regained", "health_change" }

local function explore(mode, faults)
  local c = notices.cluster(mode, {
    events = EVENTS,
    retry_ms = 100,
    retry_max_ms = 1000,
    timeout_ms = 300,
    rate_limit = 20,
    window_ms = 10000,
  })
  c:http_server(notices.URL, { failure_rate = 0.2, latency_ms = { 1, 50 } })
  c:start()
  -- The checks take the arrival of a request for the time at which it was sent.
  c:explore { for_ms = 20000, faults = faults, exclude = { "late_request" }, runs = 320 }
  c:run_for(2000)
  return c
end

t.describe("notifications", function()
  t.it("are delivered and are not resent once the delivery is recorded", function(mode)
    local c <close> = explore(mode)
    t.gt(notices.check(c, 60), 0)
    wait_healthy(c, 60000)
  end, { modes = { "sim" }, seeds = 2, timeout_ms = 600000 })

  -- Pauses are excluded because a paused node may never process the response.
  t.it("are not resent by a node that received a successful response", function(mode)
    local c <close> = explore(mode, {
      "crash",
      "power_loss",
      "restart",
      "clock_step",
      "transfer",
      "partition",
      "redeploy",
      "lose_request",
      "lose_reply",
    })
    notices.check(c, 60)
    notices.check_no_resend(c)
  end, { modes = { "sim" }, seeds = 2, timeout_ms = 600000 })
end)
