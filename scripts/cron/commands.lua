-- The `moonkeeper cron` subcommands. They run in the client process.
--
-- Each job is a kind of a queue. The subcommands read and change that queue directly, without calling the
-- cron app. The ID of a slot's run is JOB/SLOT.
local check = require "moonkeeper.cli.apps.check"
local cli = require "moonkeeper.cli"
local logs = require "moonkeeper.cli.job_logs"
local mk = require "moonkeeper"
local Queue = require "moonkeeper.cli.queue"
local references = require "moonkeeper.deploy.references"
local stored = require "moonkeeper.util.stored"
local view = require "cron.view"

local DAY_MS = 24 * 3600 * 1000
local YEAR_10000_MS = 253402300800000
local DEFAULT_LIMIT = 1000 -- slots that `simulate` lists
local OVERDUE_MS = 60 * 1000 -- time after which `list` points out a slot that has not been processed
local EMPTY_CELL = { "-", "dim" } -- A cell of a table is a text, or { text, style }.
local PREFIX_FLAG = { "prefix", "PREFIX", "prefix of the app (default: cron)" }
local STYLES = {
  ok = "good",
  running = "good",
  queued = "warn",
  skipped = "warn",
  missed = "warn",
  removed = "dim",
  waiting = "plain",
  paused = "warn",
  canceled = "warn",
}

local function choose_style(state)
  return STYLES[state] or "bad"
end

local function format_text(value)
  if type(value) == "string" and value ~= "" then
    return value
  end
  return "-"
end

local function extract_slot(run_id)
  return run_id:match "/(.*)"
end

local function open_queue(flags)
  return Queue.open("cron", flags)
end

local function format_command(flags, words)
  return "moonkeeper cron " .. words .. (flags.prefix and " --prefix " .. flags.prefix or "")
end

-- ---- jobs ----------------------------------------------------------------------------------------

---@class cron.ListedJob
---@field name string
---@field spec string The schedule as text.
---@field tz string
---@field schedule table The parsed schedule, which also formats times in the job's time zone.
---@field state table Result of view.job(), or the job's settings if they come from a file.
---@field is_unparsed boolean? Whether `schedule` is a substitute that serves only to format times.

-- Returns a cron.ListedJob, plus an error message if the schedule is invalid.
local function read_job(name, value)
  local job = {
    name = name,
    spec = format_text(value.schedule),
    state = value,
    tz = type(value.tz) == "string" and value.tz or "UTC",
  }
  local err
  job.schedule, err = cli.schedule(job.spec, job.tz)
  return job, err
end

-- Returns the cron.ListedJob for `row`, which is a reply to the query `kind`, or an element of one to
-- `kinds`. If this host cannot parse the schedule, for example because of a missing time zone, the function
-- prints an error and still returns the job.
local function convert_kind(name, row)
  local job, err = read_job(name, view.job(name, row.kind))
  job.state.waits_for = row.waits_for
  if err then
    job.is_unparsed = true
    job.schedule = cli.schedule("@yearly", "UTC")
  end
  if err and not row.kind.is_removed then
    cli.print_error("invalid", ("job %s: %s; its times are shown in UTC"):format(name, err))
  end
  return job
end

-- Returns the jobs of the cluster. A removed job is included for as long as it has runs.
local function fetch_jobs(flags)
  local jobs = {}
  for _, row in ipairs(open_queue(flags):list_kinds()) do
    local is_gone = row.kind.is_removed and row.kind.finished == 0 and not row.kind.current
    if not is_gone then
      jobs[#jobs + 1] = convert_kind(row.name, row)
    end
  end
  return jobs
end

-- Warns if bundled:cron would reject the settings, because a misspelled name such as `tz` would silently
-- produce the wrong times. It is not an error, because the file may be a draft with only schedules, or belong
-- to a modified copy of the script.
local function warn_if_invalid(path, settings)
  local config, unchecked = references.substitute(settings, { checks_defaults = false })
  local message = check.find_error("cron", { path = "bundled:cron", files = {} }, config, unchecked)
  if message then
    cli.note(("warning: bundled:cron would reject %s: %s"):format(path, message))
  end
end

-- Returns the jobs that a configuration file defines. Fails if there are none.
local function load_jobs(path)
  local jobs = {}
  local may_configure_node <const> = true
  local file = cli.read_config(path, may_configure_node)
  if not file.apps then
    warn_if_invalid(path, file)
  end
  -- The file is the configuration of a node, which has `apps`, or else the settings of one app.
  for number, app in ipairs(file.apps or { { config = file } }) do
    local config = app.config
    local where = file.apps and ("apps[%d].config."):format(number) or ""
    for i, value in ipairs(stored.table(stored.table(config).jobs)) do
      local job, err = read_job(value.name, value)
      if err then
        cli.fail("invalid", ("%s: %sjobs[%d]: %s"):format(path, where, i, err))
      end
      jobs[#jobs + 1] = job
    end
  end
  if not jobs[1] then
    cli.fail("not_found", path .. ": no app defines jobs")
  end
  return jobs
end

-- Returns the job with this name, or fails with a suggestion.
local function require_job(jobs, name)
  local job, nearest = cli.find_named(jobs, name)
  if not job then
    local hint = nearest and ('; did you mean "%s"?'):format(nearest) or ""
    cli.fail(
      "not_found",
      ('unknown job "%s"%s'):format(name, hint),
      "To see the jobs, run moonkeeper cron list"
    )
  end
  return job
end

-- Returns a job and the reply that it was read from. Fails if there is no such job.
local function fetch_job(flags, name)
  local queue = open_queue(flags)
  local reply, err = queue:request("query", "kind", { kind = name }, { read = flags.read })
  if err and err.code == "not_found" then
    require_job(fetch_jobs(flags), name) -- Fails, and suggests a similar name.
  end
  return convert_kind(name, queue:check(reply, err)), reply
end

-- ---- list ----------------------------------------------------------------------------------------

local function classify_state(state)
  if state.running then
    return "running"
  end
  if state.removed == true then
    return "removed"
  end
  if state.queued > 0 then
    return "queued"
  end
  return state.paused_by and "paused" or "waiting"
end

-- Returns the cell for the column STATE.
local function describe_state(state)
  local name = classify_state(state)
  local style = choose_style(name)
  if name == "paused" then
    return { "paused by " .. format_text(state.paused_by), style }
  elseif name == "removed" then
    return { name, style }
  end
  local label = name
  if state.running and state.running.is_stopping then
    label = "stopping on " .. state.running.node
    style = "warn"
  elseif state.running then
    label = "running on " .. state.running.node
  elseif state.waits_for then
    label = "waiting for the removed job " .. state.waits_for
    style = "warn"
  end
  -- A run continues when its job is paused or removed.
  if state.removed == true then
    label = label .. " (removed)"
  elseif state.paused_by then
    label = label .. " (paused)"
  end
  return { label, style }
end

-- Returns the time of the first slot that the leader has not processed, or nil if none is scheduled.
local function find_next_slot(job)
  local state = job.state
  if state.removed == true or state.paused_by or job.is_unparsed then
    return nil
  end
  return job.schedule:next(state.considered_ms or cli.now_ms())
end

-- Returns true if the next slot is in the past and the leader has not processed it.
local function is_overdue(job)
  if classify_state(job.state) ~= "waiting" then
    return false
  end
  local next_ms = find_next_slot(job)
  return next_ms and cli.now_ms() - next_ms > OVERDUE_MS
end

local function format_row(job)
  local state = job.state
  local last = stored.table(state.last)
  local next_ms = find_next_slot(job)
  local next_cell = next_ms and job.schedule:text(next_ms) or EMPTY_CELL
  local last_cell = EMPTY_CELL
  if last.state then
    last_cell = { last.state .. " " .. job.schedule:text(last.slot_ms), choose_style(last.state) }
  end
  return { job.name, job.spec, job.tz, describe_state(state), next_cell, last_cell }
end

local function list_overdue_names(jobs)
  local overdue = {}
  for _, job in ipairs(jobs) do
    if is_overdue(job) then
      overdue[#overdue + 1] = job.name
    end
  end
  return overdue
end

local function note_overdue(overdue)
  if not overdue[1] then
    return
  end
  local subject = overdue[1] .. " is"
  if overdue[2] then
    subject = ("%s and %s are"):format(overdue[1], cli.plural(#overdue - 1, "other job"))
  end
  cli.note(subject .. " overdue; to see if the leader runs cron, run moonkeeper apps hooks")
end

local function list_jobs(_, flags)
  local jobs = fetch_jobs(flags)
  local states = mk.array {}
  for i, job in ipairs(jobs) do
    states[i] = job.state
  end
  if cli.output == "json" then
    return cli.print(states)
  end
  if not jobs[1] then
    return cli.note "no jobs found; to add some, run moonkeeper apps deploy cron bundled:cron --config FILE"
  end
  local overdue = list_overdue_names(jobs) -- Printing can block, which would make jobs look overdue.
  cli.print_list(jobs, "JOB|SCHEDULE|ZONE|STATE|NEXT|LAST", format_row)
  if cli.output == "table" then
    note_overdue(overdue)
  end
end

-- ---- history, run --------------------------------------------------------------------------------

local function describe_exit(run)
  if type(run.reason) == "string" then
    return run.reason
  end
  if math.type(run.code) == "integer" then
    return "code " .. run.code
  end
  if type(run.signal) == "string" then
    return "signal " .. run.signal
  end
  return format_text(run.err)
end

-- Prefers duration_ms, because ended_ms is the time at which the result was recorded, which can be long after
-- the program has exited. A lost attempt has no duration_ms.
local function describe_duration(run)
  local started_ms = math.tointeger(run.started_ms)
  local ended_ms = math.tointeger(run.ended_ms)
  local duration_ms = math.tointeger(run.duration_ms)
  if not duration_ms and started_ms and ended_ms then
    duration_ms = ended_ms - started_ms
  end
  if not duration_ms or duration_ms < 0 then
    return EMPTY_CELL
  end
  return ("%.1f s"):format(duration_ms / 1000)
end

-- Prints the output of the last finished attempt if that attempt did not succeed.
local function print_failure_output(runs)
  local last = {}
  for _, run in ipairs(runs) do
    -- The runs are in the order of their slots, but `cron run --slot` can start an old slot at any time.
    local is_later = (run.started_ms or math.huge) >= (last.started_ms or 0)
    local has_finished_attempt = run.node and run.state ~= "running"
    if has_finished_attempt and is_later then
      last = run
    end
  end
  if last.state == "ok" or type(last.output) ~= "string" then
    return
  end
  print("\nOutput of the last attempt:")
  for line in last.output:gmatch "[^\r\n]+" do
    print("  " .. line:gsub("%c", " "))
  end
end

-- Returns the runs of a job, each with the time of its slot in slot_ms. The slot of a manual run has the form
-- TIME+SUFFIX. The queue stores the time of the request as its slot_ms, which is replaced with TIME here.
local function list_runs(queue, job)
  local runs = queue:list("runs", { kind = job.name })
  for _, run in ipairs(runs) do
    local time = format_text(run.slot):match "^(%d+%-%d+%-%d+T[%d:]+Z)%+"
    run.slot_ms = time and job.schedule:parse(time) or run.slot_ms
  end
  return runs
end

local function show_history(args, flags)
  local job = fetch_job(flags, args[1])
  local runs = list_runs(open_queue(flags), job)
  for i, run in ipairs(runs) do
    runs[i] = view.run(run)
  end
  if cli.output ~= "table" then
    return cli.print(runs)
  end
  local rows = {}
  for i, run in ipairs(runs) do
    local started = math.tointeger(run.started_ms)
    rows[i] = {
      job.schedule:text(run.slot_ms),
      { format_text(run.state), choose_style(format_text(run.state)) },
      math.tointeger(run.attempt) or 0,
      format_text(run.node),
      started and job.schedule:text(started) or EMPTY_CELL,
      describe_duration(run),
      describe_exit(run),
    }
  end
  cli.table("SLOT|STATE|>ATTEMPT|NODE|STARTED|>DURATION|EXIT", rows)
  print_failure_output(runs)
end

-- Returns true if the text begins with a date, and lacks the suffix that the slot of a manual run has.
local function is_plain_time(text)
  return text:find "^%d+%-%d+%-%d+" and not text:find "Z%+"
end

-- Returns the run that `slot` names, or nil. `slot` is the slot or the ID of a run, or a time as `cron
-- history` shows it, in whole seconds. If several runs match, or if `slot` is nil, returns the one that
-- started last.
local function find_run(queue, job, slot)
  if slot then
    local exact = queue:request("query", "run", { kind = job.name, id = job.name .. "/" .. slot })
    if exact then
      return exact
    end
  end
  local slot_ms
  if slot and is_plain_time(slot) then
    slot_ms = job.schedule:parse(slot)
  end
  local found
  for _, run in ipairs(list_runs(queue, job)) do
    local is_match = not slot or slot == run.id or slot_ms == run.slot_ms // 1000 * 1000
    local is_latest = not found or (run.started_ms or 0) >= (found.started_ms or 0)
    if is_match and is_latest then
      found = run
    end
  end
  return found
end

local function show_logs(args, flags)
  local queue = open_queue(flags)
  local job, reply = fetch_job(flags, args[1])
  local slot = args[2]
  local current = reply.kind.current
  if flags.follow and current and not slot then
    slot = extract_slot(current.id)
  end
  local run = find_run(queue, job, slot)
  if not run and not slot then
    return cli.note(job.name .. " has no runs")
  end
  if not run then
    cli.fail(
      "not_found",
      ("%s has no run %s"):format(job.name, slot),
      "To see its runs, run " .. format_command(flags, "history " .. job.name)
    )
  end
  logs.show(queue, run, flags)
end

-- Prints the outcome of a command: the message for people, or the record in the other output formats.
local function print_outcome(message, record)
  if cli.output == "table" then
    return print(message)
  end
  cli.print(record)
end

-- Returns the time of --slot. A time outside the schedule causes only a warning, because the schedule may
-- have been different then.
local function parse_slot(job, text)
  local slot_ms = job.schedule:parse(text)
  if slot_ms < 0 or slot_ms >= YEAR_10000_MS then
    cli.usage_error "--slot must be in the years 1970 to 9999, in UTC"
  end
  -- next() returns the first slot after its argument, hence the - 1.
  if not job.is_unparsed and job.schedule:next(slot_ms - 1) ~= slot_ms then
    local time = job.schedule:text(slot_ms)
    cli.note(("warning: %s is not one of the scheduled times of %s"):format(time, job.name))
  end
  return slot_ms
end

local function run_job(args, flags)
  local queue = open_queue(flags)
  local job, reply = fetch_job(flags, args[1])
  -- The present time comes from the cluster, because this host's clock may differ. The queue adds a suffix
  -- that makes the slot unique.
  local slot_ms = flags.slot and parse_slot(job, flags.slot) or reply.wall_ms
  local time = os.date("!%Y-%m-%dT%H:%M:%SZ", slot_ms // 1000)
  local created = queue:command("submit", { kind = job.name, slot = time })
  local see_history = format_command(flags, "history " .. job.name)
  local slot = extract_slot(created.id)
  if reply.waits_for then
    cli.note(("%s is waiting for the run of the removed job %s"):format(job.name, reply.waits_for))
  end
  if created.state == "skipped" then
    cli.fail(
      "conflict",
      ("the run of %s was skipped: an earlier run has not finished"):format(job.name),
      "To see its runs, run " .. see_history
    )
  elseif not flags.wait then
    return print_outcome(
      "run requested; check its status with: " .. see_history,
      { slot = slot, state = created.state, changed = true }
    )
  end
  local record = view.run(queue:wait(created.id))
  record.changed = true
  if record.state == "ok" then
    return print_outcome(("the run %s succeeded on %s"):format(slot, record.node), record)
  end
  if cli.output == "json" then
    cli.print(record)
  end
  cli.fail(
    "rejected",
    ("the run %s did not succeed (%s): %s"):format(slot, record.state, describe_exit(record)),
    "To see its output, run " .. format_command(flags, ("logs %s %s"):format(job.name, slot))
  )
end

-- ---- pause, resume, cancel, purge ----------------------------------------------------------------

local function pause(args, flags)
  local job = fetch_job(flags, args[1])
  if job.state.removed then
    cli.fail("not_found", ("cannot pause %s: the job has been removed"):format(job.name))
  end
  local message = job.name .. " is paused"
  if job.state.running then
    message = ("%s; to stop the run in progress, use: %s"):format(
      message,
      format_command(flags, "cancel " .. job.name)
    )
  end
  local changed = open_queue(flags):command("pause", { kind = job.name }).changed
  print_outcome(message, { state = "paused", changed = changed })
end

local function resume(args, flags)
  local job = fetch_job(flags, args[1])
  local changed = open_queue(flags):command("resume", { kind = job.name }).changed
  print_outcome(job.name .. (changed and " is resumed" or " is not paused"), { changed = changed })
end

-- The command names the run, so that it cannot hit a later one if this run ends in the meantime.
local function cancel(args, flags)
  local job, reply = fetch_job(flags, args[1])
  local current = reply.kind.current
  if not current then
    return print_outcome(job.name .. " has no run to cancel", { changed = false })
  end
  local slot = extract_slot(current.id)
  local canceled = open_queue(flags):command("cancel", { id = current.id })
  local message = ("canceled the queued run %s"):format(slot)
  if canceled.state == "running" then
    open_queue(flags):await_cancellation { id = current.id }
    message = ("stopped the run %s on %s"):format(slot, canceled.node)
  end
  print_outcome(message, { slot = slot, changed = canceled.changed })
end

local function purge(args, flags)
  local job = fetch_job(flags, args[1])
  local count = 0
  for _, state in ipairs { "done", "failed", "canceled", "skipped" } do
    count = count + open_queue(flags):command("purge", { kind = job.name, state = state }).count
  end
  print_outcome("deleted " .. cli.plural(count, "run"), { count = count, changed = count > 0 })
end

-- ---- simulate ------------------------------------------------------------------------------------

-- Returns a cursor over the slots of a job between --from and --to. Its field next_ms is the current slot, or
-- nil at the end. before_ms is the previous slot, and advance() moves to the following one.
local function open_cursor(job, flags)
  local from_ms = flags.from and job.schedule:parse(flags.from) or cli.now_ms()
  local to_ms = flags.to and job.schedule:parse(flags.to) or from_ms + DAY_MS
  local cursor = { job = job, before_ms = from_ms - 1 } -- The start time is inclusive.
  function cursor.advance()
    cursor.before_ms = cursor.next_ms or cursor.before_ms
    local next_ms = job.schedule:next(cursor.before_ms)
    if next_ms and next_ms < to_ms then
      cursor.next_ms = next_ms
    else
      cursor.next_ms = nil
    end
  end
  cursor.advance()
  return cursor
end

-- Returns the cursor with the earliest slot, or nil if all are at their end.
local function find_earliest(cursors)
  local first
  for _, cursor in ipairs(cursors) do
    if cursor.next_ms then
      if not first or cursor.next_ms < first.next_ms then
        first = cursor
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

local function simulate(args, flags)
  local limit = read_limit(flags)
  local jobs = flags.config and load_jobs(flags.config) or fetch_jobs(flags)
  if args[1] then
    jobs = { require_job(jobs, args[1]) }
  end
  local cursors = {}
  local rows = mk.array {}
  for _, job in ipairs(jobs) do
    if not job.is_unparsed then
      cursors[#cursors + 1] = open_cursor(job, flags)
    end
  end
  local cursor = find_earliest(cursors)
  while cursor and #rows < limit do
    local schedule = cursor.job.schedule
    rows[#rows + 1] = {
      time = schedule:text(cursor.next_ms),
      time_ms = cursor.next_ms,
      tz = cursor.job.tz,
      job = cursor.job.name,
      clock_change_s = schedule:clock_change(cursor.before_ms, cursor.next_ms),
    }
    cursor.advance()
    cursor = find_earliest(cursors)
  end
  cli.print_list(rows, "TIME|ZONE|JOB|CLOCKS", function(row)
    return { row.time, row.tz, row.job, describe_clock_change(row.clock_change_s) }
  end)
  if cursor then -- The limit has ended the loop.
    cli.note(("showing %s; increase --limit to see more"):format(cli.plural(limit, "slot")))
  elseif #rows == 0 and not flags.to then
    cli.note "there are no slots within a day; to look further, use --to"
  end
end

-- The subcommands. `min` and `max` limit the number of arguments. A flag is { name, placeholder of its value
-- or false if it takes none, help text, optional short name }.
return {
  synopsis = "cron ACTION ...",
  about = "Manage the jobs of the bundled cron script.",
  {
    name = "list",
    run = list_jobs,
    summary = "list jobs with their state, next slot and last result",
    about = "List jobs with their state, next slot and last result. Times are in each job's time zone.",
    flags = { PREFIX_FLAG, cli.READ_FLAG },
  },
  {
    name = "history",
    arguments = "JOB",
    min = 1,
    run = show_history,
    summary = "show the recent runs of a job",
    about = "Show the recent runs of a job, oldest first. The `history` settings limit their number.",
    flags = { PREFIX_FLAG, cli.READ_FLAG },
  },
  {
    name = "logs",
    arguments = "JOB [SLOT]",
    min = 1,
    max = 2,
    run = show_logs,
    summary = "print the output of a run",
    about = "Print the output of the latest run of a job, or of a SLOT that `cron history` lists. The output "
      .. "is read from the node that ran the program.",
    flags = { logs.ATTEMPT_FLAG, logs.FOLLOW_FLAG, PREFIX_FLAG },
  },
  {
    name = "run",
    arguments = "JOB",
    min = 1,
    run = run_job,
    summary = "run a job immediately",
    about = "Run a job once, outside its schedule. If it is already running, its `overlap` setting applies. "
      .. "Exits with status 6 if the run is skipped.",
    flags = {
      {
        "slot",
        "TIME",
        'time to pass as the slot, e.g. "2026-03-29 02:30"; job time zone, or Z for UTC (default: now)',
      },
      {
        "wait",
        false,
        "wait for the run, at most for an explicit --timeout; fail unless it succeeds",
      },
      PREFIX_FLAG,
    },
  },
  {
    name = "pause",
    arguments = "JOB",
    min = 1,
    run = pause,
    summary = "stop scheduling a job",
    about = "Skip the slots of a job until it is resumed, even if the app is deployed again. A run in "
      .. "progress continues, and `cron run` still works.",
    flags = { PREFIX_FLAG },
  },
  {
    name = "resume",
    arguments = "JOB",
    min = 1,
    run = resume,
    summary = "schedule a paused job again",
    about = "Schedule a paused job again from its next slot. The slots of the pause do not run.",
    flags = { PREFIX_FLAG },
  },
  {
    name = "cancel",
    arguments = "JOB",
    min = 1,
    run = cancel,
    summary = "stop the current run of a job",
    about = "Stop the run in progress on whichever node it runs, or else drop the oldest queued run. The run "
      .. "is not retried. Later slots are not affected.",
    flags = { PREFIX_FLAG },
  },
  {
    name = "purge",
    arguments = "JOB",
    min = 1,
    run = purge,
    summary = "delete the history of a job",
    about = "Delete the finished runs of a job. A removed job is then no longer listed.",
    flags = { PREFIX_FLAG },
  },
  {
    name = "simulate",
    arguments = "[JOB]",
    max = 1,
    run = simulate,
    summary = "preview the schedule for a time range",
    synopsis = "cron simulate [JOB] [--from TIME] [--to TIME] [-c FILE]",
    about = "List the slots of one or all jobs in a time range without running them. Times are in each "
      .. "job's time zone, and daylight saving time changes are marked.",
    flags = {
      {
        "from",
        "TIME",
        'start, e.g. "2026-03-29 02:30"; job time zone, or Z for UTC (default: now)',
      },
      { "to", "TIME", "end of the range (default: one day after the start)" },
      { "limit", "N", "maximum number of slots (default: 1000)" },
      { "config", "FILE", "read jobs from a configuration file instead of the cluster", "c" },
      PREFIX_FLAG,
    },
  },
}
