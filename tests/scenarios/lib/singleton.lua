-- Checks for programs that must have at most one running instance in the cluster.
local t = require "moonkeeper.test"

local singleton = {}

-- Returns the first two runs that overlap, or nil.
function singleton.overlap(runs)
  local latest -- the previous run
  for _, run in ipairs(runs) do
    if latest and run.started_ms < (latest.ended_ms or math.huge) then return latest, run end
    latest = run
  end
end

-- Fails if two runs of the program overlapped. Returns all runs.
function singleton.check(c, name)
  local runs = c:programs(name)
  local first, second = singleton.overlap(runs)
  if first then
    t.fail(("%s (token %s) started on n%d at %.3f ms, while n%d (token %s) ran until %s"):format(name,
      second.token or "none", second.node, second.started_ms, first.node, first.token or "none",
      first.ended_ms and ("%.3f ms"):format(first.ended_ms) or "now"))
  end
  return runs
end

-- Waits until the program is running on a node other than `other_than` (optional). Returns the run.
function singleton.wait_for(c, name, other_than)
  return c:run_until(function()
    local runs = c:programs(name)
    local last = runs[#runs]
    return last and not last.ended_ms and last.node ~= other_than and last or nil
  end, 20000, name .. " runs")
end

return singleton
