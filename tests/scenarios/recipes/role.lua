-- Explores role.lua from lua/guide/at-a-glance.md, which ../explore.py saves beside this file.
local t = require "moonkeeper.test"

t.requires "sim"

-- Returns the nodes whose last change was a promotion. To expose any overlap on a host, a promotion
-- takes effect as soon as it starts, and a demotion only when it has succeeded.
local function list_promoted(c, booted_ms)
  local promoted_ms, demoted_ms, nodes = {}, table.move(booted_ms, 1, c.n, 1, {}), {}
  for _, run in ipairs(c:programs "promote") do
    promoted_ms[run.node] = run.started_ms
  end
  for _, run in ipairs(c:programs "demote") do
    if run.code == 0 then
      demoted_ms[run.node] = math.max(demoted_ms[run.node], run.ended_ms)
    end
  end
  for id = 1, c.n do
    if (promoted_ms[id] or 0) > demoted_ms[id] then
      nodes[#nodes + 1] = id
    end
  end
  return nodes
end

t.it("role.lua leaves exactly the leader promoted", function()
  local c <close>, booted_ms = t.cluster { n = 3 }, { 0, 0, 0 }
  local crash = c.crash
  function c.crash(_, id, how) -- The service is demoted when its host starts.
    crash(c, id, how)
    if how and how.host then
      booted_ms[id] = c:now_ms() + 1
    end
  end
  c:program("promote", { run_ms = { 50, 300 } })
  c:program("demote", { run_ms = { 300, 3000 } })
  c:start()
  t.ok(c:deploy("role", "role.lua", { trial_ms = 0 }))
  -- Lets faults also hit a demotion and a promotion.
  c:inject { fault = "transfer", delay_ms = 500 }
  c:explore { for_ms = 5000, runs = 240 }
  c:run_for(30000)
  t.eq(list_promoted(c, booted_ms), { c:wait_leader().id }, "the promoted nodes")
end, { timeout_ms = 120000 })
