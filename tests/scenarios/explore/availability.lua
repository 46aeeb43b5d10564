-- While hosts break and operators move work, it stays up on a healthy host, and `status` reports any outage.
local Work = require "lib.exclusive_work"
local t = require "moonkeeper.test"

t.requires "sim"

local FAULTS = { "host_error", "dependency_down", "crash", "restart", "redeploy", "drain", "move" }

-- A broken host is recognized only by trying it, which takes longest for a service or a worker.
local CASES = { { "singleton", 15000 }, { "vip", 15000 }, { "service", 30000 }, { "worker", 30000 } }

for _, case in ipairs(CASES) do
  local kind, max_outage_ms = table.unpack(case)
  t.it(kind .. " stays available with broken hosts", function()
    local work <close>, c = Work.start(kind)
    c:monitor { working = function() return work:find_working() ~= nil end, max_outage_ms = max_outage_ms,
      max_unreported_ms = 14000 }
    c:explore { for_ms = 10000, faults = FAULTS, runs = 32 }
    work:count_starts()
  end, { timeout_ms = 600000 })
end
