-- Judges the nodes on which a kind of run, such as one cron job, fails.
--
-- The queue's state machine records a *streak*, the consecutive failed attempts of a kind on one
-- node, in kind.failing[node]. There are two verdicts:
--
--   keeps failing  The streak has at least two attempts. The fault may lie with the node or with
--                  the runs.
--   broken         The fault evidently lies with the node, because the kind succeeds elsewhere.
--
-- Such a node gets few runs or none, so it is given an occasional *probe*: a single run that shows
-- whether it has recovered.
local core = require "moonkeeper.core"

-- The parameter `kind` is a kind's record, or a queue.Class, which has a copy of the fields that
-- are read.

local REPEATED_FAILURES = 2
local PROBE_MIN_MS = 1000 -- shortest interval between two probes
local PROBE_MAX_MS = 60000
-- runs that succeed elsewhere between two probes, unless runs are waiting
local PROBE_SUCCESSES = 10
local NONE = {}

---@class queue.Streak Its times are in cluster time.
---@field count integer Number of failed attempts.
---@field runs integer? Number of failed attempts that were the first failure of their run.
---@field first_successes integer? Number of the kind's successes, on all nodes, at the first of these `runs`.
---@field last_successes integer The same number at the last of them.
---@field first_ms integer Time of the first failure.
---@field last_ms integer Time of the last failure.
---@field longest_ms integer Duration of the longest failed attempt.
---@field probe_ms integer? Start of an attempt that is now running on the node.

local streaks = {}

--- Returns the streaks of the workers that keep failing, by node.
function streaks.select_failing(kind, workers)
  local failing = {}
  for _, worker in ipairs(workers) do
    local streak = kind.failing[worker.id]
    if streak and streak.count >= REPEATED_FAILURES then
      failing[worker.id] = streak
    end
  end
  return failing
end

--- Returns true if different runs have failed on a node while others succeeded on a node that still
--- works. policy.failing_after is the number of runs that must have failed, and kind.succeeded_on
--- is the node of the kind's last success.
function streaks.is_broken(kind, policy, node)
  local streak = kind.failing[node] or NONE
  local failed_here = streak.runs or 0
  -- If the node of the last success now keeps failing too, the fault probably lies with the kind.
  local other_streak = kind.failing[kind.succeeded_on] or NONE
  local failed_elsewhere = other_streak.runs or 0
  if failed_here < policy.failing_after or failed_elsewhere >= REPEATED_FAILURES then
    return false
  end
  local running_ms = 0
  if streak.probe_ms then
    running_ms = core.cluster_time_ms() - streak.probe_ms
  end
  local has_succeeded_elsewhere = streak.last_successes > streak.first_successes
  if not has_succeeded_elsewhere then
    return false
  end
  -- If an attempt has been running for much longer than any of the failures, the node has probably
  -- recovered.
  return running_ms < 2 * streak.longest_ms + PROBE_MIN_MS
end

--- Returns true if the node may get a probe. The interval between probes equals the time for which
--- the node has been failing, so each failed probe doubles it. After failures at 0 s and 4 s,
--- probes that fail at once are due at 8 s, 16 s, 32 s and so on.
function streaks.is_probe_due(streak)
  local interval_ms =
    math.min(math.max(streak.last_ms - streak.first_ms, PROBE_MIN_MS), PROBE_MAX_MS)
  return not streak.probe_ms and core.cluster_time_ms() >= streak.last_ms + interval_ms
end

--- Returns true if enough runs have succeeded elsewhere for a due probe to take the very next run.
function streaks.is_probe_overdue(streak, kind)
  local successes = kind.successes or 0
  return successes >= streak.last_successes + PROBE_SUCCESSES
end

return streaks
