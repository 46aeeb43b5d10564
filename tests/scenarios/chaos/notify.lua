-- Tests the notify script under random faults. Every committed event is delivered, and none is resent after
-- its delivery record is committed. The checks use the test server's request log.
local t = require "moonkeeper.test"
local chaos = require "lib.chaos"
local notices = require "lib.notices"

local function cluster_in_chaos(mode, faults)
  local c = notices.cluster(mode,
    { retry_ms = 100, retry_max_ms = 1000, timeout_ms = 300, rate_limit = 20, window_ms = 10000 })
  c:http_server(notices.URL, { failure_rate = 0.2, latency_ms = { 1, 50 } })
  c:start()
  chaos.run(c, { seconds = 60, faults = faults })
  c:run_for(2000)
  return c
end

t.describe("notifications under random faults", function()
  t.it("are delivered and are not resent once the delivery is recorded", function(mode)
    local c <close> = cluster_in_chaos(mode)
    t.gt(notices.check(c, 60), 3)
  end, { modes = { "sim" }, seeds = 2, timeout_ms = 600000 })

  -- Pauses are excluded because a paused node may never process the response.
  t.it("are not resent by a node that received a successful response", function(mode)
    local c <close> = cluster_in_chaos(mode, { "crash", "crash_host", "crash_restart", "stop", "clock",
      "transfer", "isolate", "partition", "partition", "cut", "cut", "slow", "loss" })
    notices.check(c, 60)
    notices.check_no_resend(c)
  end, { modes = { "sim" }, seeds = 2, timeout_ms = 600000 })
end)
