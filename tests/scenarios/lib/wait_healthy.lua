-- Waits until no node reports a problem. Simulated wall clocks differ, so clock_skew is ignored.
local elections = require "lib.elections"
local fault_log = require "moonkeeper.test.fault_log"
local t = require "moonkeeper.test"

local POLL_MS = 500

-- Returns the number of elections that the faults of c:inject and c:explore can have caused. A
-- fault of a mock can make leader-only work fail on every node in turn. A fault of a single call
-- causes none.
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

-- A node cannot tell an error of a read from damage, and reports its repair for a day.
local function is_repair_after_fault(node, problem)
  for _, entry in ipairs(fault_log.entries) do
    local mock = entry.fault.mock or entry.action and entry.action.mock
    if problem.code == "storage_repaired" and mock == "mk.fs" and entry.node == node then
      return true
    end
  end
  return false
end

local function find_problem(c, drains)
  local caused = count_elections(c) + (drains or 0)
  for _, node in ipairs(c:nodes()) do
    for _, problem in ipairs(t.ok(node:status()).problems) do
      local is_expected = elections.explain(problem, caused) or is_repair_after_fault(node, problem)
      if problem.code ~= "clock_skew" and not is_expected then
        return ("%s: %s"):format(node, problem.cause)
      end
    end
  end
end

---@param drains integer? Number of drains by the test itself, each of which can cause an election.
return function(c, timeout_ms, drains)
  local until_ms = c:now_ms() + timeout_ms
  local problem = find_problem(c, drains)
  while problem do
    if c:now_ms() >= until_ms then
      t.fail("a problem outlasted its cause: " .. problem)
    end
    c:run_for(POLL_MS)
    problem = find_problem(c, drains)
  end
end
