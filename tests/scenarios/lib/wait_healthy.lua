-- Waits until no node reports a problem. Simulated wall clocks differ, so clock_skew is ignored. So is
-- frequent_elections, which outlasts the faults of a test by ten minutes.
local t = require "moonkeeper.test"

local POLL_MS = 500

local function find_problem(c)
  for _, node in ipairs(c:nodes()) do
    for _, problem in ipairs(t.ok(node:status()).problems) do
      if problem.code ~= "clock_skew" and problem.code ~= "frequent_elections" then
        return ("%s: %s"):format(node, problem.cause)
      end
    end
  end
end

return function(c, timeout_ms)
  local until_ms = c:now_ms() + timeout_ms
  local problem = find_problem(c)
  while problem do
    if c:now_ms() >= until_ms then
      t.fail("a problem outlasted its cause: " .. problem)
    end
    c:run_for(POLL_MS)
    problem = find_problem(c)
  end
end
