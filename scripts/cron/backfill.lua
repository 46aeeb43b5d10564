-- A backfill is a manual run for a past slot, as `cron run --slot` requests. The queue treats it as the job's
-- latest run. These functions keep it from costing a later slot its run, or clearing that slot's failure.
--
-- The ID of a run is JOB/TIME, followed by "+" and a suffix if the run is manual. IDs thus sort by slot.
local mk = require "moonkeeper"
local plan = require "cron.plan"

-- Any other manual run has the time of its request as its slot, and reaches the queue within this time.
local REQUEST_MS = 5000

local backfill = {}

local hidden = setmetatable({}, { __mode = "k" }) -- by record, the result of find_hidden_failure(), or false

--- Returns true if the current run in a job's record is a backfill. Raises an error if that is unknown.
function backfill.is_current(queue, record)
  if not record.current or not record.current.id:find "Z%+" then
    return false
  end
  local run, err = queue:get(record.current.id)
  if err then
    error(err, 0)
  end
  return run ~= nil and run.slot < plan.format_slot(run.submitted_ms - REQUEST_MS)
end

local function query(kind, name, args)
  args.queue = kind.queue
  args.kind = kind.name
  return assert(mk.raft.query("mk.jobs", name, args, { read = "local" }))
end

-- Returns the greatest ID among the runs in this state, or nil. Ignores slots after the last success, because
-- `--slot` also accepts future times.
local function find_last_id(kind, state)
  local limit = ("%s/%s~"):format(kind.name, plan.format_slot(kind.record.succeeded_ms))
  local last
  local page = {}
  repeat
    page = query(kind, "ids", { state = state, after = page.next })
    for _, id in ipairs(page.ids) do
      if id < limit then
        last = id
      end
    end
  until not page.next
  return last
end

-- Returns the failed run whose failure only the successes of earlier slots have cleared, or nil.
local function find_hidden_failure(kind)
  local failed_id = find_last_id(kind, "failed")
  if not failed_id or failed_id < (find_last_id(kind, "done") or "") then
    return nil
  end
  local run = query(kind, "run", { id = failed_id })
  if run.ended_ms > kind.record.succeeded_ms then
    return nil
  end
  return run
end

--- Returns the record of a job. If a backfill has cleared the failure of a later slot, the result has that
--- failure again, and its last success precedes that slot.
---@param kind queue.KindStatus
function backfill.restore_failure(kind)
  local record = kind.record
  if record.failed == 0 or not record.succeeded_ms then
    return record
  end
  if hidden[record] == nil then
    local ok, run = mk.task.try(find_hidden_failure, kind)
    if not ok then
      return record -- The next examination tries again.
    end
    hidden[record] = run or false
  end
  local run = hidden[record]
  if not run then
    return record
  end
  return setmetatable({ failure = run, succeeded_ms = run.slot_ms - 1 }, { __index = record })
end

return backfill
