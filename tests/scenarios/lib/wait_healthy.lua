-- Waits until no node reports a problem. Simulated wall clocks differ, so clock_skew is ignored.
local elections = require "lib.elections"
local fault_log = require "moonkeeper.test.fault_log"
local t = require "moonkeeper.test"

local POLL_MS = 500

-- Returns the number of elections that the faults of c:inject and c:explore can have caused. A fault of a
-- mock can make leader-only work fail on every node in turn. A fault of a single call causes none.
local function count_elections(c)
  local count = 0
  for _, entry in ipairs(fault_log.entries) do
    if entry.kind.hits_all then
      count = count + c.n
    elseif not entry.kind.call then
      count = count + 1
    end
  end
  return count
end

local function find_problem(c)
  for _, node in ipairs(c:nodes()) do
    for _, problem in ipairs(t.ok(node:status()).problems) do
      if problem.code ~= "clock_skew" and not elections.explain(problem, count_elections(c)) then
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
