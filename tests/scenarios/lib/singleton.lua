-- Helper for programs that must have at most one running instance in the cluster.
local singleton = {}

-- Waits until the program is running on a node other than `other_than` (optional). Returns the run.
function singleton.wait_for(c, name, other_than)
  return c:run_until(function()
    local runs = c:programs(name)
    local last = runs[#runs]
    return last and not last.ended_ms and last.node ~= other_than and last or nil
  end, 30000, name .. " runs")
end

return singleton
