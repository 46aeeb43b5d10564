-- Runs a singleton, a lock and leader-only work for lease_lapses.lua. The first two run only on n1.
local mk = require "moonkeeper"

local TTL_MS = 8000

local function work()
  mk.exec.run { "work" }
end

mk.singleton("s", work, { nodes = { "n1" }, ttl_ms = TTL_MS })
mk.while_leader("duty", work)

if mk.info().id == "n1" then
  mk.task.spawn(function()
    assert(mk.lock.acquire "released"):release()
    mk.task.spawn(mk.lock.acquire, "abandoned", { ttl_ms = 1000 })
    mk.lock.with("l", { ttl_ms = TTL_MS }, work)
  end)
end
