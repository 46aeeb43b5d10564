-- The rule of failure_rule.lua under combined faults: while hosts break and operators move work, it
-- stays up on a healthy host, and `status` reports any outage.
local Work = require "lib.exclusive_work"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.requires "sim"

local FAULTS = { "host_error", "dependency_down", "crash", "restart", "redeploy", "drain", "move" }

for _, kind in ipairs(mk.unstable.sorted_keys(Work.KINDS)) do
  -- A broken host is recognized only by trying it.
  local max_outage_ms = Work.KINDS[kind].max_outage_ms or 15000
  t.it(kind .. " stays available with broken hosts", function()
    local work <close>, c = Work.start(kind)
    c:monitor {
      working = function()
        return work:find_working() ~= nil
      end,
      max_outage_ms = max_outage_ms,
      max_unreported_ms = 14000,
    }
    c:explore { for_ms = 10000, faults = FAULTS, runs = 32 }
    work:count_starts()
  end, { timeout_ms = 600000 })
end
