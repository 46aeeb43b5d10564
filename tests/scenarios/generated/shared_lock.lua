-- A subject of the swarm in which every node runs programs under a lock with a limit, and counts
-- them with mk.kv.add.
local t = require "moonkeeper.test"

local TIMEOUT_MS = 60000
local SOURCE = [[
local function work()
  assert(mk.kv.add("started", 1))
  mk.exec.run { "work" }
  assert(mk.kv.txn { { op = "add", key = "left", amount = -1 }, { op = "add", key = "ended", amount = 1 } })
end
for _, limit in ipairs { %s } do
  mk.timer.every(100, function()
    %s
  end)
end]]
local WAYS = {
  'assert(mk.lock.with("work", { limit = limit }, work))',
  'local _ <close> = assert(mk.lock.acquire("work", { limit = limit })) work()',
  'assert(mk.lock.with("work", { limit = limit, timeout_ms = 3000 }, work))',
}

local shared_lock = {}

--- Returns a generated.Subject. Each node makes two requests, and the second may have a lower
--- limit.
function shared_lock.generate()
  local limit = math.random(2, 4)
  local limits = ("%d, %d"):format(limit, math.random(2) == 1 and limit or math.random(limit))
  local source = SOURCE:format(limits, WAYS[math.random(#WAYS)])
  local app =
    { name = "app", script = "tests/scenarios/scripts/source.lua", config = { source = source } }
  return { apps = { app }, limit = limit }
end

local function read_counter(c, key)
  return t.ok(c:query("kv", "get", { key = key })).value or 0
end

--- Checks that no more than `limit` programs have run at once, and that the counters agree with
--- them.
---@param c t.Cluster
---@param limit integer
function shared_lock.check(c, limit)
  c:wait_leader(TIMEOUT_MS)
  -- Work continues during these reads, so each count is read before the count that bounds it.
  local ends = t.ok(c:query("kv", "txn", {
    ops = { { op = "get", key = "ended" }, { op = "get", key = "left" } },
  })).results
  local runs = c:programs "work"
  t.eq(ends[1].value or 0, -(ends[2].value or 0))
  t.le(ends[1].value or 0, #runs, "an addition was applied twice")
  t.ge(read_counter(c, "started"), #runs, "an addition was lost")
  for _, run in ipairs(runs) do
    local count = 0
    for _, other in ipairs(runs) do
      if other.started_ms <= run.started_ms and run.started_ms < (other.ended_ms or math.huge) then
        count = count + 1
      end
    end
    t.le(count, limit, ("programs at %.0f ms"):format(run.started_ms))
  end
end

return shared_lock
