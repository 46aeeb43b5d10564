-- Checks every second that `status` reports an error if work is down, and only then.
--
-- Work that has been down without an operator's order for 30 s beyond its documented reporting time
-- must have an error on a reachable node. No node may have one unless a fault or a broken version
-- has been injected since the cluster was last quiet.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

local POLL_MS = 1000
local STATUS_MS = 100 -- A paused node does not answer.
local REPORT_MS = 10000 -- The documented time for hooks, singletons and leader-only work.
local MARGIN_MS = 30000
-- A node is briefly not ready while it starts, stops or waits for an election.
local IS_ROUTINE = { not_joined = true, catching_up = true, no_leader = true, shutting_down = true }

---@class changes.Reports
---@field has_cause boolean A fault or a broken version may cause errors.
---@field down_since_ms table<string, number> By program or file, the time at which it was first found down.
---@field unreported table<string, boolean> True for those that lacked their error at the last poll.
local Reports = { OUTAGE_MS = REPORT_MS + MARGIN_MS + 5 * POLL_MS }
Reports.__index = Reports

--- Allows errors until forbid_errors().
function Reports:allow_errors()
  self.has_cause = true
end

function Reports:forbid_errors()
  self.has_cause = false
end

--- Declares that the cause of a reported outage is gone. Its error can then end before the work has
--- started, so the work gets its full time again.
function Reports:restart_clocks()
  self.down_since_ms = {}
  self.unreported = {}
end

-- Returns the programs that should run and do not, and the files whose hooks cannot write them.
function Reports:list_down()
  local is_running = {}
  for _, run in ipairs(self.oracle:list_runs()) do
    if run.until_ms > self.c:now_ms() and run.command ~= "fail" and not run.is_cleanup then
      is_running[run.program] = true
    end
  end
  local down = {}
  for _, version in ipairs(self.list_wanted()) do
    for _, work in ipairs(version.work) do
      if not is_running[work.program] then
        down[#down + 1] = work.program
      end
    end
    for _, hook in ipairs(version.hooks) do
      if hook.is_broken then
        down[#down + 1] = hook.file
      end
    end
  end
  return down
end

-- Returns an error that a reachable member reports, or nil, and whether any member is reachable.
function Reports:find_error()
  local has_answer = false
  for _, node in ipairs(self.oracle:list_members()) do
    local status = mk.task.with_timeout(STATUS_MS, node.status, node)
    if status then
      has_answer = true
      for _, problem in ipairs(status.problems) do
        if problem.severity ~= "warning" and not IS_ROUTINE[problem.code] then
          return ("%s on %s: %s"):format(problem.code, node, problem.cause), true
        end
      end
    end
  end
  return nil, has_answer
end

function Reports:check()
  local reported, has_answer = self:find_error()
  if reported and not self.has_cause then
    t.fail("an error has no cause: " .. reported)
  end
  local now_ms = self.c:now_ms()
  local since_ms, unreported = {}, {}
  for _, name in ipairs(self:list_down()) do
    since_ms[name] = self.down_since_ms[name] or now_ms
    local down_ms = now_ms - since_ms[name]
    -- A corrected version ends the error just before its program starts, so the next poll decides.
    if self.unreported[name] then
      t.fail(("no node reported an error, but %s has been down for %.0f ms"):format(name, down_ms))
    end
    unreported[name] = down_ms > REPORT_MS + MARGIN_MS and has_answer and not reported
  end
  self.unreported = unreported
  self.down_since_ms = since_ms
end

--- Checks until the result is closed. Errors are allowed at first, while the nodes start.
---@param list_wanted fun(): changes.Version[] Returns the versions whose work should be running.
function Reports.start(oracle, list_wanted)
  local self = setmetatable({
    c = oracle.c,
    oracle = oracle,
    list_wanted = list_wanted,
    has_cause = true,
    down_since_ms = {},
    unreported = {},
  }, Reports)
  self.task = mk.task.spawn(function()
    while true do
      self.c:run_for(POLL_MS)
      self:check()
    end
  end)
  return self
end

function Reports:__close()
  if self.task:is_done() then
    local _, err = self.task:join()
    error(err, 0)
  end
  self.task:cancel()
end

return Reports
