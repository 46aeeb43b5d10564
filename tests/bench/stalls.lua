-- Measures, in simulation, the longest stall that each kind of work survives with its default
-- lease, and its failover time after a host failure. README.md has the results.
--
--   ./do bench stalls
package.path = "tests/scenarios/?.lua;" .. package.path
local Stalls = require "lib.stalls"
local t = require "moonkeeper.test"

t.requires "sim"

local STEP_MS, FAILOVERS = 1000, 5
local WORK = { Stalls.VIP, table.unpack(Stalls.WORK) }

-- Injects every kind of stall with increasing lengths, until all of the given work has been
-- interrupted. Records in survived_ms the last length that each has survived.
local function measure_survival(tolerance_ms, survivors, first_ms, survived_ms)
  local stalls <close> = Stalls.start { stall_tolerance_ms = tolerance_ms }
  local stall_ms = first_ms
  while #survivors > 0 do
    for _, kind in ipairs(Stalls.KINDS) do
      stalls:stall(kind, stall_ms)
    end
    local remaining = {}
    for _, work in ipairs(survivors) do
      if stalls:has_survived(work) then
        survived_ms[work] = stall_ms
        table.insert(remaining, work)
      end
    end
    survivors, stall_ms = remaining, stall_ms + STEP_MS
  end
end

local function measure_failovers(tolerance_ms)
  local longest_ms = {}
  for seed = 1, FAILOVERS do
    local stalls <close> = Stalls.start { stall_tolerance_ms = tolerance_ms, seed = seed }
    local failover_ms = stalls:fail_host(30000)
    for _, work in ipairs(WORK) do
      longest_ms[work] = math.max(longest_ms[work] or 0, failover_ms(work))
    end
  end
  return longest_ms
end

for _, tolerance_ms in ipairs { 10000, 3000 } do
  t.it("stall_tolerance_ms = " .. tolerance_ms, function()
    local survived_ms = {}
    measure_survival(tolerance_ms, { Stalls.VIP }, STEP_MS, survived_ms)
    measure_survival(tolerance_ms, Stalls.WORK, tolerance_ms, survived_ms)
    local failover_ms = measure_failovers(tolerance_ms)
    for _, work in ipairs(WORK) do
      local line = "result: tolerance %5d ms: %-24s survives %2d s, fails over in %4.1f s"
      print(
        line:format(tolerance_ms, work.name, survived_ms[work] // 1000, failover_ms[work] / 1000)
      )
    end
  end, { seeds = 1, timeout_ms = 10000000 })
end
