-- moonkeeper cron: the jobs of the script cron. What it keeps in kv is the interface (scripts/README.md).
-- These verbs run in the process of the command line.
local cli = require "cli"
local mk = require "moonkeeper"

local DAY_MS, LIMIT, FORGOTTEN_MS = 24 * 3600 * 1000, 1000, 60 * 1000
local PREFIX = { "prefix", "PREFIX", "of its keys, if the script was set another (cron)" }
local STYLES = {
  ok = "good", running = "good", queued = "warn", skipped = "warn", missed = "warn", removed = "dim",
  waiting = "plain",
}

local function prefix_of(flags) return flags.prefix or "cron" end

local function styled(state) return { state, STYLES[state] or "bad" } end

local function text(value) return type(value) == "string" and value ~= "" and value or "-" end

local function values_of(items)
  local values = mk.array {}
  for i, item in ipairs(items) do values[i] = item.value end
  return values
end

-- ---- jobs ----------------------------------------------------------------------------------------

-- { name, spec, tz, schedule, state }, or nil and why not.
local function read_job(name, value)
  local job = {
    name = name, spec = text(value.schedule), state = value,
    tz = type(value.tz) == "string" and value.tz or "UTC",
  }
  local why
  job.schedule, why = cli.schedule(job.spec, job.tz)
  return job, why
end

-- The cluster may know what this machine does not, such as a zone: that is no reason to show no job.
local function jobs_of_cluster(flags)
  local prefix, jobs = prefix_of(flags) .. "/jobs/", {}
  local items = cli.list(prefix)
  for i, item in ipairs(items) do
    local job, why = read_job(item.key:sub(#prefix + 1), type(item.value) == "table" and item.value or {})
    if why then
      cli.fail("invalid", ("job %s: %s; its times are shown in UTC"):format(job.name, why), nil, true)
      job.is_foreign, job.schedule = true, cli.schedule("@yearly", "UTC")
    end
    jobs[i] = job
  end
  return jobs, items
end

local function jobs_of_configuration(path)
  local jobs = {}
  for number, config in ipairs(cli.applications(path)) do
    for i, value in ipairs(type(config) == "table" and type(config.jobs) == "table" and config.jobs or {}) do
      local job, why = read_job(value.name, value)
      if why then
        cli.fail("invalid", ("%s: apps[%d].config.jobs[%d]: %s"):format(path, number, i, why))
      end
      jobs[#jobs + 1] = job
    end
  end
  return jobs[1] and jobs or cli.fail("not_found", path .. ": no application has jobs")
end

local function find(jobs, name)
  local names = {}
  for i, job in ipairs(jobs) do
    if job.name == name then return job end
    names[i] = job.name
  end
  local nearest = cli.nearest(name, names)
  cli.fail("not_found", ('there is no job "%s"%s'):format(name,
    nearest and ('; did you mean "%s"?'):format(nearest) or ""), "moonkeeper cron list")
end

-- ---- list ----------------------------------------------------------------------------------------

local function state_of(state)
  if state.removed == true then return "removed" end
  if type(state.running) == "table" then return "running" end
  return (math.tointeger(state.queued) or 0) > 0 and "queued" or "waiting"
end

-- Its next slot has passed, and no leader has decided on it.
local function is_forgotten(job, next_ms)
  return next_ms and state_of(job.state) == "waiting" and cli.now_ms() - next_ms > FORGOTTEN_MS
end

local function row_of(job)
  local state, last = job.state, type(job.state.last) == "table" and job.state.last or {}
  local is_due = state.removed ~= true and not job.is_foreign
  local next_ms = is_due and job.schedule:next(math.tointeger(state.considered_ms) or 0)
  job.is_forgotten = is_forgotten(job, next_ms)
  return {
    job.name, job.spec, job.tz, styled(state_of(state)),
    next_ms and job.schedule:text(next_ms) or { "-", "dim" },
    last.state and { last.state .. " " .. job.schedule:text(last.slot_ms), styled(last.state)[2] }
      or { "-", "dim" },
  }
end

local function list_jobs(_, flags)
  local jobs, items = jobs_of_cluster(flags)
  if cli.output == "json" then return cli.print(values_of(items)) end
  if not jobs[1] then
    cli.fail("not_found", "there are no jobs", "moonkeeper dev -c conf/cron.lua shows some; an "
      .. 'application with script = "bundled:cron" brings yours')
  end
  local rows = {}
  for i, job in ipairs(jobs) do
    if cli.output == "simple" then print(job.name) else rows[i] = row_of(job) end
  end
  if cli.output ~= "table" then return end
  cli.table("JOB|SCHEDULE|ZONE|STATE|NEXT|LAST", rows)
  for _, job in ipairs(jobs) do
    if job.is_forgotten then
      cli.note(job.name .. " was not started at its time: does the leader run the script cron? moonkeeper "
        .. "hooks")
    end
  end
end

-- ---- history, run --------------------------------------------------------------------------------

local function end_of(run)
  if math.type(run.code) == "integer" then return "code " .. run.code end
  return type(run.signal) == "string" and "signal " .. run.signal or text(run.err)
end

local function history(args, flags)
  local job = find(jobs_of_cluster(flags), args[1])
  local items = cli.list(("%s/runs/%s/"):format(prefix_of(flags), job.name))
  if cli.output ~= "table" then return cli.print(values_of(items)) end
  local rows = {}
  for i, item in ipairs(items) do
    local run = item.value
    local began, ended = math.tointeger(run.started_ms), math.tointeger(run.ended_ms)
    rows[i] = {
      job.schedule:text(run.slot_ms), styled(text(run.state)), math.tointeger(run.attempt) or 0,
      text(run.node),
      began and job.schedule:text(began) or { "-", "dim" },
      began and ended and ended >= began and ("%.1f s"):format((ended - began) / 1000) or { "-", "dim" },
      end_of(run),
    }
  end
  cli.table("SLOT|STATE|>ATTEMPT|NODE|BEGAN|>TOOK|END", rows)
end

local function run(args, flags)
  local job = find(jobs_of_cluster(flags), args[1])
  local created = cli.propose("kv", "create",
    { prefix = ("%s/requests/%s/"):format(prefix_of(flags), job.name), value = true })
  if cli.output ~= "table" then return cli.print(created) end
  print("asked for; see it with: moonkeeper cron history " .. job.name)
end

-- ---- simulate ------------------------------------------------------------------------------------

-- The slots of a job from one time to another, one after the other.
local function upcoming(job, flags)
  local from_ms = flags.from and job.schedule:parse(flags.from) or cli.now_ms()
  local to_ms = flags.to and job.schedule:parse(flags.to) or from_ms + DAY_MS
  local slots = { job = job, before_ms = from_ms - 1 } -- a slot at that very time is one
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
  return { ("put %s by %d min"):format(seconds > 0 and "forward" or "back", math.abs(seconds) // 60), "warn" }
end

local function simulate(args, flags)
  local limit = flags.limit and math.tointeger(tonumber(flags.limit)) or LIMIT
  if flags.limit and not flags.limit:match "^%d+$" then
    cli.misuse(('--limit is "%s"; it must be a whole number'):format(flags.limit))
  end
  local jobs = flags.config and jobs_of_configuration(flags.config) or jobs_of_cluster(flags)
  if args[1] then jobs = { find(jobs, args[1]) } end
  local all, rows = {}, {}
  for _, job in ipairs(jobs) do
    if not job.is_foreign then all[#all + 1] = upcoming(job, flags) end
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
  if slots then cli.note(("there are more: --limit shows the first %d"):format(limit)) end
end

return {
  synopsis = "cron list|history|run|simulate ...",
  about = "The jobs of the bundled script cron.",
  {
    name = "list", full = "cron list", arguments = "", run = list_jobs,
    summary = "the jobs: state, next slot, what became of the last",
    synopsis = "cron list",
    about = "The jobs that the cluster runs: their state, the next slot, what became of the last. Times are "
      .. "those of the job's time zone.",
    flags = { PREFIX },
  },
  {
    name = "history", full = "cron history", arguments = "JOB", min = 1, run = history,
    summary = "what became of its slots",
    synopsis = "cron history JOB",
    about = "What became of a job's slots, oldest first: as many as its setting `history` says.",
    flags = { PREFIX },
  },
  {
    name = "run", full = "cron run", arguments = "JOB", min = 1, run = run,
    summary = "run it now, besides its slots",
    synopsis = "cron run JOB",
    about = "Have the leader run a job now, once, besides its slots. When it runs already, its setting "
      .. "`overlap` says what happens.",
    flags = { PREFIX },
  },
  {
    name = "simulate", full = "cron simulate", arguments = "[JOB]", max = 1, run = simulate,
    summary = "which slots there are between two times",
    synopsis = "cron simulate [JOB] [--from TIME] [--to TIME] [-c FILE]",
    about = "Which slots there are between two times, as clocks in the zone of each job show them: of all "
      .. "jobs, or of one. Says where clocks were put forward or back. Nothing is run.",
    flags = {
      { "from", "TIME", '2026-03-29 or "2026-03-29 02:30", in the zone of each job; with Z: UTC (now)' },
      { "to", "TIME", "up to here (a day later)" },
      { "limit", "N", "at most so many (1000)" },
      { "config", "FILE", "the jobs of a configuration, instead of those of the cluster", "c" },
      PREFIX,
    },
  },
}
