-- Runs jobs that consist of steps, and resumes them at the unfinished step after a failover.
--
-- A job is a key NAME/active/ID. Its value is the job's Progress.
-- A value that is not a table starts a new job. A job that fails moves to NAME/failed/ID, and the
-- last one that has finished is kept in NAME/last.
local mk = require "moonkeeper"

---@class Step
---@field name string
---@field run async fun(job: { id: string, results: table, token: integer }): any Raises an error to fail.
---@field attempts integer? Default: 5. An attempt that a failover interrupts also counts.
---@field retry_ms integer? Delay after the first failure, which then doubles. Default: 10000.
---@field delay_ms integer? Delay before the first attempt. Default: 0.

---@class Progress
---@field step string Name of the unfinished step.
---@field attempt integer Number of attempts of that step that have started.
---@field due_ms integer Cluster time of the next attempt.
---@field error string? Outcome of the latest attempt.
---@field results table Results of the finished steps, by name.

local RETRY_MS = 10000
local RETRY_MAX_MS = 3600000
local ATTEMPTS = 5
local KV_RETRY_MS = 1000
local SLEEP_MAX_MS = 10000 -- A waiting job reads its progress again after this time.
local RESULT_BYTES_MAX = 16384
local ERROR_BYTES_MAX = 400

local attempts_running = 0

local function find_step(steps, name)
  for i, step in ipairs(steps) do
    if step.name == name then
      return step, steps[i + 1]
    end
  end
end

local function begin_step(step, results)
  return {
    step = step.name,
    attempt = 0,
    results = results,
    due_ms = mk.time.cluster_time_ms() + (step.delay_ms or 0),
  }
end

-- Replaces a job's progress, or moves it to `key`. Returns the new version, or nil if the job has
-- changed. That includes a change by an earlier try whose reply was lost.
local function save(job, version, progress, key)
  local ops = { { op = "set", key = key or job.key, value = progress } }
  if key then
    table.insert(ops, { op = "delete", key = job.key })
  end
  local conditions = { compare = { { key = job.key, version = version } } }
  local _ <close> = setmetatable({}, {
    __close = function()
      mk.health.clear(job.key)
    end,
  })
  while true do
    local saved, err = mk.kv.txn(ops, conditions)
    if saved then
      return saved.results[1].version
    end
    if err.code == "conflict" then
      return nil
    end
    mk.health.report(
      job.key,
      { severity = "warning", cause = ("cannot save %s: %s"):format(job.key, err) }
    )
    mk.task.sleep(KV_RETRY_MS)
  end
end

-- A result that cannot be saved is an error of its step, and must not affect other jobs.
local function attempt(step, context)
  attempts_running = attempts_running + 1
  local _ <close> = setmetatable({}, {
    __close = function()
      attempts_running = attempts_running - 1
    end,
  })
  local result = step.run(context)
  if #assert(mk.msgpack.encode { result }) > RESULT_BYTES_MAX then
    error(("the result exceeds %d KiB"):format(RESULT_BYTES_MAX // 1024), 0)
  end
  return result
end

-- Records a failed attempt, and the time of the next one.
local function save_failure(job, version, progress, step, message)
  mk.log.warn("step failed", { job = job.key, step = step.name, err = message })
  if #message > ERROR_BYTES_MAX then
    message = message:sub(1, ERROR_BYTES_MAX) .. "... (see the log)"
  end
  local first_delay_ms = step.retry_ms or RETRY_MS
  local delay_ms = math.min(first_delay_ms * 2 ^ (progress.attempt - 1), RETRY_MAX_MS)
  progress.error = message
  progress.due_ms = mk.time.cluster_time_ms() + math.floor(delay_ms)
  save(job, version, progress)
end

-- Makes one transition: starts the job, waits, gives up, or makes an attempt.
local function advance(job, progress, version)
  if type(progress) ~= "table" then
    return save(job, version, begin_step(job.steps[1], {}))
  end
  local step, next_step = find_step(job.steps, progress.step)
  if not step then
    progress.error = "the app has no such step"
  end
  if not step or progress.attempt >= (step.attempts or ATTEMPTS) then
    return save(job, version, progress, job.name .. "/failed/" .. job.id)
  end
  local wait_ms = progress.due_ms - mk.time.cluster_time_ms()
  if wait_ms > 0 then
    return mk.task.sleep(math.min(wait_ms, SLEEP_MAX_MS))
  end

  -- The attempt is recorded first, so that a step that crashes its host is not repeated forever.
  progress.attempt = progress.attempt + 1
  progress.error = "still running, or interrupted"
  version = save(job, version, progress)
  if not version then
    return
  end
  local ok, result =
    mk.task.try(attempt, step, { id = job.id, results = progress.results, token = job.held.token })
  if not ok then
    save_failure(job, version, progress, step, tostring(result))
    -- The host may be at fault, so let another one try unless that would interrupt a step of
    -- another job.
    if progress.attempt > 1 and attempts_running == 0 then
      job.held:release()
    end
    return
  end
  progress.results[step.name] = result
  if next_step then
    return save(job, version, begin_step(next_step, progress.results))
  end
  return save(job, version, { id = job.id, results = progress.results }, job.name .. "/last")
end

-- Each transition starts from the stored progress, so the same code also resumes a job.
local function run_job(job)
  while true do
    local progress, err, record = mk.kv.get(job.key)
    if record then
      advance(job, progress, record.version)
    elseif err then
      mk.task.sleep(KV_RETRY_MS)
    else
      return
    end
  end
end

local function report_failures(name)
  local failed = mk.kv.list(name .. "/failed/", { read = "local", limit = 100 })
  if not failed then
    return nil
  end
  local problems = {}
  for _, item in ipairs(failed) do
    problems[item.key] = {
      remedy = "Submit the job again if necessary, and delete " .. item.key,
      cause = ("%s: step %s failed: %s"):format(item.key, item.value.step, item.value.error),
    }
  end
  return problems
end

---Runs the jobs of this name concurrently, on one node. Call it from the main chunk.
---@param name string
---@param steps Step[]
return function(name, steps)
  local prefix = name .. "/active/"
  mk.health.monitor(function()
    return report_failures(name)
  end, { prefix = name .. "/failed/" })
  mk.singleton(name, function(held)
    local running = {}
    for event in mk.kv.watch(prefix, { initial = true }) do
      local task = running[event.key]
      local is_running = task and not task:is_done()
      if event.type == "delete" and task then
        task:cancel "the job has ended"
        task:join() -- A job with the same ID must not overlap with this one.
        running[event.key] = nil
      elseif event.type == "set" and not is_running then
        running[event.key] = mk.task.spawn(run_job, {
          name = name,
          steps = steps,
          held = held,
          key = event.key,
          id = event.key:sub(#prefix + 1),
        })
      end
    end
  end)
end
