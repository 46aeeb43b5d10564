-- Runs the program "work" under `count` singletons with the given `options`. With `checks`, the key
-- sick/NODE makes a node unhealthy. With `ranks`, the key rank/NODE is its rank, or the rank grows
-- over time. The key fails/NODE makes the function fail soon after its start.
local mk = require "moonkeeper"

local function read(name)
  return mk.kv.get(name .. "/" .. mk.info().id, { read = "local" })
end

local opts = mk.config.get("options", {})
if mk.config.get("checks", false) then
  opts.check = function()
    return not read "sick"
  end
end
if mk.config.get("ranks", false) then
  opts.rank = function()
    return read "rank" or mk.time.cluster_time_ms() + mk.info().uptime_ms
  end
end

for i = 1, mk.config.get("count", 1) do
  local name = mk.config.get("stem", "s") .. i
  mk.singleton(name, function(held)
    local program = i == mk.config.get("slow", 0) and "slow" or "work"
    mk.exec.spawn({ program, name, held.token }, { stop_ms = 60000 })
    mk.task.sleep(800)
    assert(not read "fails", "planned failure")
  end, opts)
end
