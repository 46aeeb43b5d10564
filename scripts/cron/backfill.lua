-- A backfill is a manual run for a past slot, as `cron run --slot` requests. The queue treats it as
-- the job's latest run, but it must neither cost a later slot its run nor count as that slot's
-- success.
--
-- Before a backfill starts, its node therefore saves the job's last success and failure in the
-- cursor. They stand until another run succeeds, except that the backfill's success counts for the
-- slots up to its own. The leader adds that success to the cursor, because the history will evict
-- the run.
--
-- The ID of a run is JOB/TIME, followed by "+" and a suffix if the run is manual. IDs thus sort by
-- slot.
local mk = require "moonkeeper"
local plan = require "cron.plan"

-- Any other manual run has the time of its request as its slot, and reaches the queue within this
-- time.
local REQUEST_MS = 5000
local RETRY_MS = 1000

---@class cron.Standing The last success and failure of a job that has had a backfill.
---@field backfill string? ID of the latest backfill, unless the other fields include its success.
---@field revivals integer? record.revivals
---@field successes integer record.counts.ok
---@field succeeded_ms integer Time up to which the successes count, or 0.
---@field failure table? The outstanding failure with the greatest slot, in the form of record.failure.

local backfill = {}

local function is_backfill(run)
  return run.slot:find "Z%+" ~= nil and run.slot < plan.format_slot(run.submitted_ms - REQUEST_MS)
end

--- Returns true if the record shows no unfinished run, or only a backfill. Raises an error if that
--- is unknown. The record lags behind the queue, so an idle job may have just received a backfill.
function backfill.may_slot_wait(queue, record)
  if not record.current then
    return true
  end
  if record.queued + record.running ~= 1 or not record.current.id:find "Z%+" then
    return false
  end
  local run, err = queue:get(record.current.id)
  if err then
    error(err, 0)
  end
  return run ~= nil and is_backfill(run)
end

-- Returns the slot of a backfill as a time. The queue has only its text, which need not be a valid
-- date, so this is a binary search for the last second that does not sort after it.
local function find_slot_ms(run)
  local low_s = 0
  local high_s = run.submitted_ms // 1000
  while low_s < high_s do
    local middle_s = (low_s + high_s + 1) // 2
    if plan.format_slot(middle_s * 1000) <= run.slot then
      low_s = middle_s
    else
      high_s = middle_s - 1
    end
  end
  return low_s * 1000
end

-- Queries this node's copy of a queue. Returns nil if the run or job does not exist, and raises
-- other errors.
local function query(name, args)
  local reply, err = mk.raft.query("mk.jobs", name, args, { read = "local" })
  if err and err.code ~= "not_found" then
    error(err, 0)
  end
  return reply
end

--- Returns the cron.Standing of a job, which includes the backfill's success if there has been one.
--- Returns nil if the job has had no backfill, or if another run has succeeded since. Raises the
--- error of a query.
---@return cron.Standing?
function backfill.find_standing(queue_name, record)
  local saved = record.cursor and record.cursor.standing
  if not saved or saved.revivals ~= record.revivals then
    return nil
  end
  local successes = record.counts.ok or 0
  if successes == saved.successes then
    return saved
  end
  if not saved.backfill or successes ~= saved.successes + 1 then
    return nil
  end
  local run = query("run", { queue = queue_name, id = saved.backfill })
  if not run or run.state ~= "done" then
    return nil
  end
  local has_later_failure = saved.failure and saved.failure.id > saved.backfill
  return {
    revivals = saved.revivals,
    successes = successes,
    succeeded_ms = math.max(saved.succeeded_ms, find_slot_ms(run)),
    failure = has_later_failure and saved.failure or nil,
  }
end

-- Makes one try of backfill.save_standing(), and raises an error on failure. Local reads are
-- sufficient, because this node has applied the claim of the run.
local function save_standing(queue, id)
  local run = query("run", { queue = queue.name, id = id })
  if not run or not is_backfill(run) then
    return
  end
  local record = query("kind", { queue = queue.name, kind = run.kind }).kind
  local cursor = record.cursor
  if not cursor or record.is_removed or not record.current or record.current.id ~= id then
    return
  end
  local standing = backfill.find_standing(queue.name, record)
  local succeeded_ms = standing and standing.succeeded_ms or record.succeeded_ms or 0
  local failure = standing and standing.failure
  local latest = record.failure
  if latest and latest.id ~= id and (not failure or latest.id > failure.id) then
    failure = latest
  end
  cursor.standing = {
    backfill = id,
    revivals = record.revivals,
    successes = record.counts.ok or 0,
    succeeded_ms = succeeded_ms,
    failure = failure,
  }
  local change = { cursor = cursor, version = record.cursor_version }
  assert(mk.unstable.queue.advance(queue, run.kind, change))
end

--- Stores a cron.Standing if the run is a backfill. Precedes every attempt.
function backfill.save_standing(queue, run)
  if not run.slot:find "Z%+" then
    return
  end
  while true do
    local ok, err = mk.task.try(save_standing, queue, run.id)
    if ok then
      return
    end
    mk.log.warn("cron: retrying after error", { job = run.kind, err = tostring(err) })
    mk.task.sleep(RETRY_MS)
  end
end

--- Returns the record of a job, with the last success and the failure that a backfill has
--- overwritten.
---@param kind queue.KindStatus
function backfill.apply_standing(kind)
  local record = kind.record
  local ok, standing = mk.task.try(backfill.find_standing, kind.queue, record)
  if not ok or not standing then
    return record -- After an error, the next examination tries again.
  end
  local corrected = { succeeded_ms = standing.succeeded_ms }
  if not record.failure or record.failure.is_retrying then
    corrected.failure = standing.failure
  end
  return setmetatable(corrected, { __index = record })
end

return backfill
