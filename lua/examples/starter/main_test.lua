-- Tests the app on a simulated cluster. Run `moonkeeper test .` in this directory.
local t = require "moonkeeper.test"

local function read_count(c)
  local record = c:query("kv", "get", { key = "starter/count" })
  return record and record.value or 0
end

t.it("keeps counting after the leader crashes", function()
  local c <close> = t.cluster { n = 3 } -- closed when the test ends
  c:start()
  t.ok(c:deploy("starter", "main.lua", { config = "settings.lua" }))
  c:run_for(10000) -- simulated milliseconds
  local before = read_count(c)
  t.gt(before, 1, "the count before the crash")

  c:crash(c:wait_leader(), { host = true })
  c:wait_leader()
  c:run_for(3000)
  t.gt(read_count(c), before, "the count under the next leader")
end, { seeds = 5 }) -- Each seed gives different timing.
