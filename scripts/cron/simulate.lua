-- `moonkeeper cron simulate`: lists the slots of jobs in a time range, in the order of their times.
local catalog = require "cron.catalog"
local cli = require "moonkeeper.cli"
local mk = require "moonkeeper"

local DAY_MS = 24 * 3600 * 1000
local DEFAULT_LIMIT = 1000 -- slots

local simulate = {}

---@class cron.SlotIterator A position among the slots of one job.
---@field job cron.ListedJob
---@field to_ms integer Exclusive end of the range.
---@field after_ms integer The previous slot, or the moment before the range.
---@field slot_ms integer? The first slot after that time; nil at the end of the range.

local function move_after(iterator, time_ms)
  local slot_ms = iterator.job.schedule:next(time_ms)
  iterator.after_ms = time_ms
  if slot_ms and slot_ms < iterator.to_ms then
    iterator.slot_ms = slot_ms
  else
    iterator.slot_ms = nil
  end
end

-- Returns an iterator at the first slot between --from and --to.
local function open_iterator(job, flags)
  local from_ms = flags.from and job.schedule:parse(flags.from) or cli.now_ms()
  local to_ms = flags.to and job.schedule:parse(flags.to) or from_ms + DAY_MS
  local iterator = { job = job, to_ms = to_ms }
  move_after(iterator, from_ms - 1) -- The start time is inclusive.
  return iterator
end

-- Returns the iterator with the earliest slot, or nil if all are at their end.
local function find_earliest(iterators)
  local first
  for _, iterator in ipairs(iterators) do
    if iterator.slot_ms then
      if not first or iterator.slot_ms < first.slot_ms then
        first = iterator
      end
    end
  end
  return first
end

-- Returns the cell for the column CLOCKS, which marks a daylight saving time change before a slot.
local function describe_clock_change(seconds)
  if seconds == 0 then
    return ""
  end
  return {
    ("set %s by %d min"):format(seconds > 0 and "forward" or "back", math.abs(seconds) // 60),
    "warn",
  }
end

local function read_limit(flags)
  if not flags.limit then
    return DEFAULT_LIMIT
  end
  if not flags.limit:match "^%d+$" then
    cli.usage_error(('--limit must be a non-negative integer, got "%s"'):format(flags.limit))
  end
  return math.tointeger(tonumber(flags.limit)) or DEFAULT_LIMIT
end

-- Returns a row for each of the first `limit` slots of the jobs, and whether there are further
-- slots.
local function list_slots(jobs, flags, limit)
  local iterators = {}
  local rows = mk.array {}
  for _, job in ipairs(jobs) do
    if not job.is_unparsed then
      iterators[#iterators + 1] = open_iterator(job, flags)
    end
  end
  local iterator = find_earliest(iterators)
  while iterator and #rows < limit do
    local schedule = iterator.job.schedule
    rows[#rows + 1] = {
      time = schedule:text(iterator.slot_ms),
      time_ms = iterator.slot_ms,
      tz = iterator.job.tz,
      job = iterator.job.name,
      clock_change_s = schedule:clock_change(iterator.after_ms, iterator.slot_ms),
    }
    move_after(iterator, iterator.slot_ms)
    iterator = find_earliest(iterators)
  end
  return rows, iterator ~= nil
end

function simulate.run(args, flags)
  local limit = read_limit(flags)
  local jobs = flags.config and catalog.load_jobs(flags.config) or catalog.fetch_jobs(flags)
  if args[1] then
    jobs = { catalog.require_job(jobs, args[1]) }
  end
  local rows, has_more = list_slots(jobs, flags, limit)
  cli.print_list(rows, "TIME|ZONE|JOB|CLOCKS", function(row)
    return { row.time, row.tz, row.job, describe_clock_change(row.clock_change_s) }
  end)
  if has_more then
    cli.note(("showing %s; increase --limit to see more"):format(cli.plural(limit, "slot")))
  elseif #rows == 0 and not flags.to then
    cli.note "there are no slots within a day; to look further, use --to"
  end
end

return simulate
