-- A slow stop of a singleton's repaired work is not reported as its earlier failure.
local app = require "lib.source_app"
local t = require "moonkeeper.test"

t.requires "sim"

local SOURCE = [[mk.singleton("s", function(holder)
  assert(mk.kv.get "is_repaired", "broken")
  mk.exec.spawn({ "slow" }, { stop_ms = 20000 })
  mk.task.sleep(%d)
  holder:release()
end, { nodes = { "n1" }, grace_ms = 20000 })]]

local function list_errors(node)
  local causes = {}
  for _, problem in ipairs(t.ok(node:status()).problems) do
    if problem.code == "app_report" and problem.severity ~= "warning" then
      causes[#causes + 1] = problem.cause
    end
  end
  return causes
end

t.it("a slow stop after a recovery is no error on a node that was paused", function()
  local c <close> = app.start(SOURCE:format(3000), { slow = { stop_ms = 15000 } }, 3)
  if c:leader().id == 3 then
    t.ok(c:transfer(2))
  end
  c:run_for(2000)
  c:pause(3)
  t.ok(c:propose("kv", "set", { key = "is_repaired", value = true }))
  c:run_until(function()
    return c:programs("slow")[1]
  end, 15000, "the start of the work")
  c:run_for(3500)
  c:resume(3)
  c:run_for(9000)
  t.eq(c:programs("slow")[1].ended_ms, nil)
  t.eq({ list_errors(c:node(2)), list_errors(c:node(3)) }, { {}, {} })
end)

-- The work counts as stable after 2 s, which the nodes see at their next poll.
for _, up_ms in ipairs { 500, 1900, 2050, 2200 } do
  t.it(("a slow stop is no error after the work has been up for %d ms"):format(up_ms), function()
    local c <close> = app.start(SOURCE:format(up_ms), { slow = { stop_ms = 15000 } }, 3)
    c:run_for(2000)
    t.ok(c:propose("kv", "set", { key = "is_repaired", value = true }))
    c:run_until(function()
      return c:programs("slow")[1]
    end, 15000, "the start of the work")
    c:run_for(14000)
    t.eq(c:programs("slow")[1].ended_ms, nil)
    for id = 1, 3 do
      t.eq(list_errors(c:node(id)), {})
    end
  end)
end
