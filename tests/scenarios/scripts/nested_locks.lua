-- Every node runs "work" under two nested locks, with a cleanup command, and counts the runs in a
-- fenced key.
local mk = require "moonkeeper"

local function work(lock)
  mk.exec.defer { "undo", lock.token }
  mk.exec.run { "work", lock.token }
  local count, err = mk.kv.get "count"
  if not err then
    mk.kv.set("count", (count or 0) + 1, { fence = lock })
  end
end

mk.task.spawn(function()
  while true do
    mk.lock.with("outer/" .. math.random(2), { ttl_ms = 4000 }, function()
      mk.lock.with("inner", { ttl_ms = 6000 }, work)
    end)
    mk.task.sleep(math.random(1500))
  end
end)
