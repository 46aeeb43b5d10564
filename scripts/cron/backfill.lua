-- A backfill is a manual run for a past slot, as `cron run --slot` requests. The queue treats it as the job's
-- latest run, but it must neither cost a later slot its run nor count as that slot's success.
--
-- The health of a job therefore depends on its cron.Standing: a backfill's success counts for the slots up to
-- its own, and any other success for those up to its end. The leader stores the standing in the cursor, where
-- it outlasts the history. Every reader adds the runs that have ended since.
--
-- The ID of a run is JOB/TIME, followed by "+" and a suffix if the run is manual. IDs thus sort by slot.
local mk = require "moonkeeper"
local plan = require "cron.plan"

-- Any other manual run has the time of its request as its slot, and reaches the queue within this time.
local REQUEST_MS = 5000

---@class cron.Standing
---@field successes integer Number of successes that the other fields reflect.
---@field slot_ms integer Greatest slot that is known to have succeeded, or 0.
---@field covered_ms integer Time up to which the successes count, or 0.
---@field failure table? The final failure of the greatest later slot: record.failure, and `successes` then.

local backfill = {}

local function is_backfill(run)
  return run.slot:find "Z%+" ~= nil and run.slot < plan.format_slot(run.submitted_ms - REQUEST_MS)
end

--- Returns true if the only unfinished run of a job is a backfill. Raises an error if that is unknown.
function backfill.is_alone(queue, record)
  if record.queued + record.running ~= 1 or not record.current.id:find "Z%+" then
    return false
  end
  local run, err = queue:get(record.current.id)
  if err then
    error(err, 0)
  end
  return run ~= nil and is_backfill(run)
end

-- Returns a string that sorts after the IDs of the slots up to this time, and before all later ones.
local function format_bound(name, ms)
  return ("%s/%s~"):format(name, plan.format_slot(ms))
end

-- Returns the slot of a backfill as a time. The queue has only its text, which need not be a valid date, so
-- this is a binary search for the last second that does not sort after it.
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

local function add_success(standing, run)
  local slot_ms = run.slot_ms -- For a manual run, this is the time of its request.
  local covered_ms = run.ended_ms
  if is_backfill(run) then
    slot_ms = find_slot_ms(run)
    covered_ms = slot_ms
  end
  standing.slot_ms = math.max(standing.slot_ms, slot_ms)
  standing.covered_ms = math.max(standing.covered_ms, covered_ms)
end

-- Adds the successes of the standing's slot and of later ones.
local function add_successes(standing, queue_name, name, record)
  local args = { queue = queue_name, kind = name, state = "done" }
  args.after = format_bound(name, math.max(0, standing.slot_ms - 1000))
  repeat
    local page = assert(mk.raft.query("mk.jobs", "runs", args, { read = "local" }))
    for _, run in ipairs(page.runs) do
      -- A run that has ended later is newer than the record, or was dated by a clock that was ahead.
      if run.ended_ms <= record.succeeded_ms then
        add_success(standing, run)
      end
    end
    args.after = page.next
  until not args.after
end

-- Returns the field `failure` of a standing whose other fields are current.
local function choose_failure(standing, name, record)
  local failure = standing.failure
  local latest = record.failure
  -- If the record has lost its failure without a success, an operator has dealt with it.
  if failure and not latest and failure.successes == standing.successes then
    return nil
  end
  -- `--slot` also accepts future times, whose failures must end with the next success.
  local function is_outstanding(candidate)
    return candidate.id > format_bound(name, standing.slot_ms)
      and candidate.id < format_bound(name, record.last.ended_ms)
  end
  if failure and not is_outstanding(failure) then
    failure = nil
  end
  if not latest or latest.is_retrying or not is_outstanding(latest) then
    return failure
  end
  if failure and failure.id > latest.id then
    return failure
  end
  failure = mk.msgpack.decode(mk.msgpack.encode(latest))
  failure.successes = standing.successes
  return failure
end

--- Returns the current standing of a job. Raises an error if its runs cannot be read.
---@return cron.Standing
function backfill.find_standing(queue_name, name, record)
  local succeeded_ms = record.succeeded_ms or 0
  local stored
  -- A job that has been removed and added again starts over.
  if record.cursor and record.cursor.revivals == record.revivals then
    stored = record.cursor.standing
  end
  local standing = { successes = record.counts.ok or 0 }
  -- Release 0.9.0 has neither a standing nor backfills. After a backward step of the clock, a stored time
  -- would count for slots that are yet to come.
  if not stored or math.max(stored.covered_ms, stored.slot_ms) > succeeded_ms then
    standing.slot_ms = 0
    standing.covered_ms = succeeded_ms
  else
    standing.slot_ms = stored.slot_ms
    standing.covered_ms = stored.covered_ms
    standing.failure = stored.failure
    if stored.successes ~= standing.successes then
      add_successes(standing, queue_name, name, record)
    end
  end
  standing.failure = choose_failure(standing, name, record)
  return standing
end

--- Returns the record of a job, with the last success and the failure that its standing implies.
---@param kind queue.KindStatus
function backfill.apply_standing(kind)
  local record = kind.record
  if not record.succeeded_ms then
    return record
  end
  local ok, standing = mk.task.try(backfill.find_standing, kind.queue, kind.name, record)
  if not ok then
    return record -- The next examination tries again.
  end
  local corrected = { succeeded_ms = standing.covered_ms }
  if standing.failure and standing.failure.successes ~= standing.successes then
    corrected.failure = standing.failure -- The success of an earlier slot has cleared it in the record.
  end
  return setmetatable(corrected, { __index = record })
end

return backfill
