-- The `moonkeeper cron` subcommands. They run in the client process and communicate with the
-- bundled script through its keys (see scripts/cron.md).
local cli = require "moonkeeper.cli"
local control = require "moonkeeper.cli.control"
local mk = require "moonkeeper"
local script = require "moonkeeper.cli.script" "cron"
local stored = require "moonkeeper.job.stored"

local DAY_MS, LIMIT, OVERDUE_MS = 24 * 3600 * 1000, 1000, 60 * 1000
local APPLY_MS, POLL_MS = 3000, 20 -- time to wait for the leader to act on a command
local PREFIX = script.PREFIX_FLAG
local STYLES = {
  ok = "good", running = "good", queued = "warn", skipped = "warn", missed = "warn", removed = "dim",
  waiting = "plain", paused = "warn", canceled = "warn",
}

local function styled(state) return { state, STYLES[state] or "bad" } end

local function text(value) return type(value) == "string" and value ~= "" and value or "-" end

local function values_of(items)
  local values = mk.array {}
  for i, item in ipairs(items) do values[i] = item.value end
  return values
end

-- ---- jobs ----------------------------------------------------------------------------------------

-- Returns { name, spec, tz, schedule, state }, plus an error message if the schedule is invalid.
local function read_job(name, value)
  local job = {
    name = name, spec = text(value.schedule), state = value,
    tz = type(value.tz) == "string" and value.tz or "UTC",
  }
  local err
  job.schedule, err = cli.schedule(job.spec, job.tz)
  return job, err
end

-- A job is listed even if this host cannot parse its schedule, for example because of a missing
-- time zone.
local function fetch_jobs(flags, name_prefix)
  local items, jobs = script.list(flags, "jobs", name_prefix), {}
  for i, item in ipairs(items) do
    local job, err = read_job(item.name, item.value)
    if err then
      cli.print_error("invalid", ("job %s: %s; its times are shown in UTC"):format(job.name, err))
      job.is_unparsed, job.schedule = true, cli.schedule("@yearly", "UTC")
    end
    jobs[i] = job
  end
  return jobs, items
end

local function load_jobs(path)
  local jobs, file = {}, cli.read_config(path)
  -- The file is the configuration of either a node or a deployed app.
  for number, app in ipairs(file.apps or { { config = file } }) do
    local config, where = app.config, file.apps and ("apps[%d].config."):format(number) or ""
    for i, value in ipairs(stored.table(stored.table(config).jobs)) do
      local job, err = read_job(value.name, value)
      if err then
        cli.fail("invalid", ("%s: %sjobs[%d]: %s"):format(path, where, i, err))
      end
      jobs[#jobs + 1] = job
    end
  end
  return jobs[1] and jobs or cli.fail("not_found", path .. ": no application defines jobs")
end

local function find(jobs, name)
  local job, nearest = cli.find_named(jobs, name)
  return job or cli.fail("not_found", ('unknown job "%s"%s'):format(name,
    nearest and ('; did you mean "%s"?'):format(nearest) or ""), "moonkeeper cron list")
end

-- Reads all jobs only if that is necessary to suggest another name.
local function fetch_job(flags, name)
  local job = fetch_jobs(flags, name)[1]
  if job and job.name == name then return job end
  return find(fetch_jobs(flags), name)
end

-- ---- list ----------------------------------------------------------------------------------------

local function state_of(state)
  if type(state.running) == "table" then return "running" end
  if state.removed == true then return "removed" end
  if stored.count(state.queued) > 0 then return "queued" end
  return state.paused_by and "paused" or "waiting"
end

-- A run continues when its job is paused or removed.
local function describe_state(state)
  local name = state_of(state)
  local cell = styled(name)
  if name == "running" and type(state.running.node) == "string" then
    cell[1] = "running on " .. state.running.node
  end
  if name == "running" and state.is_canceled then cell = { cell[1]:gsub("^running", "stopping"), "warn" } end
  if name == "paused" then
    cell[1] = "paused by " .. text(state.paused_by)
  elseif name ~= "removed" and (state.removed == true or state.paused_by) then
    cell[1] = cell[1] .. (state.removed == true and " (removed)" or " (paused)")
  end
  return cell
end

-- Returns true if the next slot is in the past and the leader has not processed it.
local function is_overdue(job, next_ms)
  return next_ms and state_of(job.state) == "waiting" and cli.now_ms() - next_ms > OVERDUE_MS
end

local function row_of(job)
  local state, last = job.state, stored.table(job.state.last)
  local is_due = state.removed ~= true and not state.paused_by and not job.is_unparsed
  local next_ms = is_due and job.schedule:next(math.tointeger(state.considered_ms) or 0)
  job.is_overdue = is_overdue(job, next_ms)
  return {
    job.name, job.spec, job.tz, describe_state(state),
    next_ms and job.schedule:text(next_ms) or { "-", "dim" },
    last.state and { last.state .. " " .. job.schedule:text(last.slot_ms), styled(last.state)[2] }
      or { "-", "dim" },
  }
end

-- Adds the operators' commands to the states, because the leader may not have applied them yet.
local function apply_controls(jobs, flags)
  local records = control.try_list(nil, flags.read) or {}
  for _, job in ipairs(jobs) do
    local state, name = job.state, script.key(flags, job.name)
    local pause, cancel = records["cron/" .. name], records["cron-cancel/" .. name]
    if pause then state.paused_by = pause.state and text(pause.user) end
    state.is_canceled = cancel and type(state.running) == "table" and state.running.slot == cancel.slot
  end
end

local function list_jobs(_, flags)
  local jobs, items = fetch_jobs(flags)
  if cli.output == "json" then return cli.print(values_of(items)) end
  if not jobs[1] then
    cli.fail("not_found", "no jobs found", "moonkeeper apps deploy cron bundled:cron --config FILE, "
      .. "or run moonkeeper dev -c conf/cron.lua")
  end
  if cli.output == "table" then apply_controls(jobs, flags) end
  cli.print_list(jobs, "JOB|SCHEDULE|ZONE|STATE|NEXT|LAST", row_of)
  if cli.output ~= "table" then return end
  local overdue = {}
  for _, job in ipairs(jobs) do
    if job.is_overdue then overdue[#overdue + 1] = job.name end
  end
  if not overdue[1] then return end
  local subject = overdue[1] .. " is"
  if overdue[2] then subject = ("%s and %s are"):format(overdue[1], cli.plural(#overdue - 1, "other job")) end
  cli.note(subject .. " overdue; check that the leader runs the cron script: moonkeeper hooks")
end

-- ---- history, run --------------------------------------------------------------------------------

local function describe_exit(run)
  if type(run.reason) == "string" then return run.reason end
  if math.type(run.code) == "integer" then return "code " .. run.code end
  return type(run.signal) == "string" and "signal " .. run.signal or text(run.err)
end

-- A result can be recorded long after the program has exited. A lost attempt has no duration_ms.
local function describe_duration(run)
  local started_ms, ended_ms = math.tointeger(run.started_ms), math.tointeger(run.ended_ms)
  local duration_ms = math.tointeger(run.duration_ms) or started_ms and ended_ms and ended_ms - started_ms
  if not duration_ms or duration_ms < 0 then return { "-", "dim" } end
  return ("%.1f s"):format(duration_ms / 1000)
end

-- Prints the output of the last finished attempt if that attempt did not succeed.
local function print_failure_output(items)
  local last = {}
  for _, item in ipairs(items) do
    if item.value.node and item.value.state ~= "running" then last = item.value end
  end
  if last.state == "ok" or type(last.output) ~= "string" then return end
  print("\nOutput of the last attempt:")
  for line in last.output:gmatch "[^\r\n]+" do print("  " .. line:gsub("%c", " ")) end
end

local function history(args, flags)
  local job = fetch_job(flags, args[1])
  local items = script.list(flags, "runs/" .. job.name)
  if cli.output ~= "table" then return cli.print(values_of(items)) end
  local rows = {}
  for i, item in ipairs(items) do
    local run = item.value
    local started = math.tointeger(run.started_ms)
    rows[i] = {
      job.schedule:text(run.slot_ms), styled(text(run.state)), math.tointeger(run.attempt) or 0,
      text(run.node),
      started and job.schedule:text(started) or { "-", "dim" },
      describe_duration(run), describe_exit(run),
    }
  end
  cli.table("SLOT|STATE|>ATTEMPT|NODE|STARTED|>DURATION|EXIT", rows)
  print_failure_output(items)
end

local function run(args, flags)
  local job = fetch_job(flags, args[1])
  local prefix = script.key(flags, "requests/" .. job.name .. "/")
  local created = cli.propose("kv", "create", { prefix = prefix, value = { user = control.identify_user() } })
  if cli.output ~= "table" then return cli.print(created) end
  print("run requested; check its status with: moonkeeper cron history " .. job.name)
end

-- ---- pause, resume, cancel -----------------------------------------------------------------------

local function describe_job(flags, name)
  if script.prefix(flags) == "cron" then return "cron job " .. name end
  return ("cron job %s (prefix %s)"):format(name, flags.prefix)
end

-- Writes a control record, and waits until is_applied(value of the key) shows that the leader has acted.
-- Returns that value.
local function command_leader(kind, name, record, key, is_applied)
  control.set(kind, name, record)
  local item = control.wait(APPLY_MS, POLL_MS, function()
    local item = cli.query("kv", "get", { key = key })
    if type(item.value) ~= "table" or is_applied(item.value) then return item end
  end)
  if item then return item.value end
  cli.fail("timeout", "the command is recorded, but no leader has confirmed it yet; the leader may be "
    .. "handing over, or may not run the cron script", "moonkeeper status")
end

local function confirm(message, record)
  if cli.output == "table" then return print(message) end
  cli.print(record)
end

local function pause(args, flags)
  local job = fetch_job(flags, args[1])
  if job.state.removed == true then
    cli.fail("not_found", ("cannot pause %s: the job has been removed"):format(job.name))
  end
  local message = job.name .. " is paused"
  if job.state.running then
    message = ("%s; to stop the run in progress, use: moonkeeper cron cancel %s"):format(message, job.name)
  end
  local subject = describe_job(flags, job.name)
  local record = { state = "paused", action = "paused the " .. subject, subject = subject,
    undo = script.format_command(flags, "cron resume " .. job.name) }
  command_leader("cron", script.key(flags, job.name), record, script.key(flags, "jobs/" .. job.name),
    function(state) return state.paused_by end)
  confirm(message, record)
end

-- A pause can outlive its job, and must still be possible to lift.
local function resume(args, flags)
  local name = args[1]
  local record = control.get("cron", script.key(flags, name))
  if not record or not record.state then
    fetch_job(flags, name)
    return confirm(name .. " is not paused", record or {})
  end
  record = { action = "resumed the " .. describe_job(flags, name) }
  command_leader("cron", script.key(flags, name), record, script.key(flags, "jobs/" .. name),
    function(state) return not state.paused_by or state.removed end)
  confirm(name .. " is resumed", record)
end

-- Returns the record of the running run or else of the oldest queued one.
local function find_current_run(items)
  local queued
  for _, item in ipairs(items) do
    if item.value.state == "running" then return item end
    if item.value.state == "queued" then queued = queued or item end
  end
  return queued
end

-- The command names the run, so that it cannot hit a later one if this run ends in the meantime.
local function cancel(args, flags)
  local job = fetch_job(flags, args[1])
  local item = find_current_run(script.list(flags, "runs/" .. job.name))
  if not item then
    cli.fail("not_found", ("cannot cancel a run of %s: none is running or queued"):format(job.name),
      "moonkeeper cron history " .. job.name)
  end
  local slot = text(item.value.slot)
  local message = ("canceled the queued run %s"):format(slot)
  if item.value.state == "running" then
    message = ("stopping the run %s on %s"):format(slot, text(item.value.node))
  end
  local action = ("canceled the run %s of the %s"):format(slot, describe_job(flags, job.name))
  local record = { slot = slot, action = action }
  local result = command_leader("cron-cancel", script.key(flags, job.name), record, item.key,
    function(value) return value.canceled_by or value.ended_ms end)
  if type(result) == "table" and not result.canceled_by then
    cli.fail("conflict",
      ("cannot cancel the run %s: it has just ended as %s"):format(slot, text(result.state)))
  end
  confirm(message, record)
end

-- ---- simulate ------------------------------------------------------------------------------------

-- Returns a cursor over the slots of a job between --from and --to.
local function upcoming(job, flags)
  local from_ms = flags.from and job.schedule:parse(flags.from) or cli.now_ms()
  local to_ms = flags.to and job.schedule:parse(flags.to) or from_ms + DAY_MS
  local slots = { job = job, before_ms = from_ms - 1 } -- The start time is inclusive.
  function slots.advance()
    slots.before_ms = slots.next_ms or slots.before_ms
    local next_ms = job.schedule:next(slots.before_ms)
    slots.next_ms = next_ms and next_ms < to_ms and next_ms or nil
  end
  slots.advance()
  return slots
end

local function soonest(all)
  local first
  for _, slots in ipairs(all) do
    if slots.next_ms and (not first or slots.next_ms < first.next_ms) then first = slots end
  end
  return first
end

local function describe_change(seconds)
  if seconds == 0 then return "" end
  return { ("set %s by %d min"):format(seconds > 0 and "forward" or "back", math.abs(seconds) // 60), "warn" }
end

local function simulate(args, flags)
  local limit = flags.limit and math.tointeger(tonumber(flags.limit)) or LIMIT
  if flags.limit and not flags.limit:match "^%d+$" then
    cli.usage_error(('--limit must be a non-negative integer, got "%s"'):format(flags.limit))
  end
  local jobs = flags.config and load_jobs(flags.config) or fetch_jobs(flags)
  if args[1] then jobs = { find(jobs, args[1]) } end
  local all, rows = {}, {}
  for _, job in ipairs(jobs) do
    if not job.is_unparsed then all[#all + 1] = upcoming(job, flags) end
  end
  local slots = soonest(all)
  while slots and #rows < limit do
    local schedule = slots.job.schedule
    rows[#rows + 1] = { schedule:text(slots.next_ms), slots.job.tz, slots.job.name,
      describe_change(schedule:clock_change(slots.before_ms, slots.next_ms)) }
    slots.advance()
    slots = soonest(all)
  end
  cli.table("TIME|ZONE|JOB|CLOCKS", rows)
  if slots then cli.note(("showing %s; increase --limit to see more"):format(cli.plural(limit, "slot"))) end
end

return {
  synopsis = "cron list|history|run|pause|resume|cancel|simulate ...",
  about = "Manage the jobs of the bundled cron script.",
  {
    name = "list", run = list_jobs,
    summary = "list jobs with their state, next slot and last result",
    about = "List jobs with their state, next slot and last result. Times are in each job's time zone.",
    flags = { PREFIX, cli.READ_FLAG },
  },
  {
    name = "history", arguments = "JOB", min = 1, run = history,
    summary = "show the recent runs of a job",
    about = "Show the recent runs of a job, oldest first. The `history` settings limit their number.",
    flags = { PREFIX, cli.READ_FLAG },
  },
  {
    name = "run", arguments = "JOB", min = 1, run = run,
    summary = "run a job immediately",
    about = "Run a job once, outside its schedule. If it is already running, its `overlap` setting applies.",
    flags = { PREFIX },
  },
  {
    name = "pause", arguments = "JOB", min = 1, run = pause,
    summary = "stop scheduling a job",
    about = "Skip the slots of a job until it is resumed, even if the script is deployed again. A run in "
      .. "progress continues, and `cron run` still works.",
    flags = { PREFIX },
  },
  {
    name = "resume", arguments = "JOB", min = 1, run = resume,
    summary = "schedule a paused job again",
    about = "Schedule a paused job again from its next slot. The slots of the pause do not run.",
    flags = { PREFIX },
  },
  {
    name = "cancel", arguments = "JOB", min = 1, run = cancel,
    summary = "stop the current run of a job",
    about = "Stop the run in progress on whichever node it runs, or else drop the oldest queued run. The run "
      .. "is not retried. Later slots are not affected.",
    flags = { PREFIX },
  },
  {
    name = "simulate", arguments = "[JOB]", max = 1, run = simulate,
    summary = "preview the schedule for a time range",
    synopsis = "cron simulate [JOB] [--from TIME] [--to TIME] [-c FILE]",
    about = "List the slots of one or all jobs in a time range without running them. Times are in each "
      .. "job's time zone, and daylight saving time changes are marked.",
    flags = {
      { "from", "TIME", 'start, e.g. "2026-03-29 02:30"; job time zone, or Z for UTC (default: now)' },
      { "to", "TIME", "end of the range (default: one day after the start)" },
      { "limit", "N", "maximum number of slots (default: 1000)" },
      { "config", "FILE", "read jobs from a configuration file instead of the cluster", "c" },
      PREFIX,
    },
  },
}
