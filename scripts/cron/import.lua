-- Moves the keys of release 0.3 into the queue. This is permanent, because old backups must remain usable.
-- The keys could be edited by hand, so fields of the wrong type are dropped.
--
--   PREFIX/jobs/JOB               cursor and counters
--   PREFIX/runs/JOB/SLOT          a run in any state
--   PREFIX/results/JOB/LEASE      the result of an attempt that no leader has recorded
--   PREFIX/requests/JOB/NAME      a request for a run; also the deprecated way to make one
--   mk.control/cron/PREFIX/JOB    a pause
local mk = require "moonkeeper"
local clock = require "cron.clock"
local plan = require "cron.plan"
local spans = require "cron.spans"

local RETRY_MS, STRING_BYTES_MAX = 250, 2048
local REMOVED = { overlap = "skip", history = 10000, requeue = false } -- definition of a job that is gone
local IS_OUTCOME = { ok = true, failed = true, timeout = true, killed = true, canceled = true,
  interrupted = true, skipped = true, missed = true }

local import = {}

-- Returns the listed fields of a value that have the right type.
local function pick(value, integers, strings)
  local picked = {}
  if type(value) ~= "table" then return picked end
  for name in integers:gmatch "%S+" do
    picked[name] = math.type(value[name]) == "integer" and value[name] or nil
  end
  for name in strings:gmatch "%S+" do
    picked[name] = type(value[name]) == "string" and value[name]:sub(1, STRING_BYTES_MAX) or nil
  end
  return picked
end

local function read(key)
  local value, version = mk.kv.get(key)
  if value == nil and version then error(version, 0) end
  return type(value) == "table" and value or {}, version
end

local function read_control(queue, kind, job)
  return read(mk.job.control_key(kind, queue.name .. "/" .. job))
end

local function is_job_name(name) return name and #name <= 128 and name:find "^[%w_.-]+$" end

local function convert_cursor(old)
  local cursor = pick(old, "considered_ms next_ms", "schedule tz")
  cursor.processed = spans.read(old.processed)
  if old.removed or not cursor.considered_ms then
    cursor.schedule = nil
  elseif clock.is_stamp(old.deployed) and cursor.considered_ms >= old.deployed.wall_ms then
    cursor.deployed = old.deployed -- Otherwise, an operator has moved the cursor back in order to catch up.
  end
  return cursor
end

local function convert_job(queue, name, old)
  if not is_job_name(name) or type(old) ~= "table" then return nil end
  local kind = pick(old, "succeeded_ms duration_ms retracted", "")
  kind.cursor = convert_cursor(old)
  kind.counts = pick(old.counts, "ok failed timeout killed canceled interrupted skipped missed", "")
  local last = pick(old.last, "slot_ms ended_ms", "state reason")
  local failure = pick(old.failure, "", "state node reason")
  if last.state and last.slot_ms then kind.last, last.outcome, last.state = last, last.state, nil end
  if failure.state then
    kind.failure = { outcome = failure.state, node = failure.node, error = failure.reason,
      is_retrying = old.failure.is_retrying == true }
  end
  local control, version = read_control(queue, "cron", name)
  if control.state == "paused" then
    kind.pause = { user = tostring(control.user), at_ms = math.tointeger(control.at_ms) }
  elseif version and version ~= old.pause_version then -- No leader has seen the end of the pause.
    kind.ended_pause = { user = tostring(control.user), version = version,
      until_ms = math.tointeger(control.at_ms) }
  end
  return { kind = name, definition = REMOVED, kind_fields = kind }
end

-- An imported attempt has the ID of its lease as its token.
local function convert_report(id, lease, old)
  if not IS_OUTCOME[old.state] then return nil end
  local report = pick(old, "code duration_ms", "signal output reason err")
  report.id, report.token, report.error = id, lease, report.reason or report.err
  report.outcome, report.is_planned = old.is_unstarted and "unstarted" or old.state, old.is_planned == true
  return report
end

local function convert_unfinished(queue, item, old)
  local run, job = item.run_fields, item.kind
  local cancellation, pause = read_control(queue, "cron-cancel", job), read_control(queue, "cron", job)
  if cancellation.slot == old.slot then run.canceled_by = tostring(cancellation.user) end
  local stop = run.canceled_by and { outcome = "canceled", reason = "canceled by " .. run.canceled_by }
  if old.state == "running" and run.token and run.node then
    if old.kill then stop = stop or { outcome = "killed", reason = "the next run was due" } end
    run.lease, run.failures, run.stop = run.token, run.failures - 1, stop
    item.report = convert_report(item.id, run.token,
      read(("%s/results/%s/%d"):format(queue.name, job, run.token)))
  elseif stop then
    item.outcome, run.error = stop.outcome, stop.reason
  elseif pause.state == "paused" and not old.ignores_pause then
    item.outcome, run.error = "skipped", "the job was paused by " .. tostring(pause.user)
  elseif math.type(old.not_before_ms) == "integer" then
    item.submission.delay_ms = math.max(0, old.not_before_ms - mk.time.cluster_time_ms())
  end
end

local function convert_run(queue, id, old)
  local job, slot = id:match "^([^/]+)/(%w[%w:+_.-]*)$"
  local run = pick(old, "slot_ms attempt started_ms ended_ms duration_ms code",
    "node signal requested_by canceled_by")
  if not (is_job_name(job) and run.slot_ms and run.attempt) or old.slot ~= slot then
    return mk.log.warn("cron: ignoring invalid run record", { run = id })
  end
  local other = pick(old, "lease lost_lease refunded", "reason err output")
  run.token, run.error = other.lease, other.reason or other.err
  run.loss = other.lost_lease and { token = other.lost_lease }
  run.failures = run.attempt - (other.refunded or 0)
  local item = { id = id, kind = job, definition = REMOVED, submission = { slot = slot }, run_fields = run,
    output = other.output, outcome = IS_OUTCOME[old.state] and old.state }
  if not item.outcome then convert_unfinished(queue, item, old) end
  return item
end

local function convert_result(name, old)
  local job, lease = name:match "^([^/]+)/(%d+)$"
  if not is_job_name(job) or type(old) ~= "table" then return nil end
  local report = convert_report(job .. "/" .. tostring(old.slot):sub(1, 255), tonumber(lease), old)
  return { kind = job, definition = REMOVED, report = report }
end

local function convert_request(configured, name, old)
  local job, now_ms = name:match "[^/]*", mk.time.wall_ms()
  if not configured[job] then return mk.log.warn("cron: run requested for unknown job", { job = job }) end
  local slot = plan.format_slot(now_ms) .. "+" .. name:match("[^/]*$"):sub(-100):gsub("[^%w.-]", "_")
  return { id = job .. "/" .. slot, kind = job, submission = { slot = slot }, is_new = true,
    run_fields = { slot_ms = now_ms, requested_by = pick(old, "", "user").user } }
end

-- A name with a slash belongs to a deployment with a longer prefix.
local function try_delete_controls(queue, kind)
  local prefix = mk.job.control_key(kind, queue.name .. "/")
  local items = mk.kv.list(prefix)
  for _, item in ipairs(items or {}) do
    if not item.key:find("/", #prefix + 1) and not mk.kv.delete(item.key) then return false end
  end
  return items ~= nil
end

-- Returns when the old state has been imported. Results and requests are then followed in the background.
function import.run(queue, configured)
  queue:import(queue.name .. "/jobs/", function(name, old) return convert_job(queue, name, old) end)
  queue:import(queue.name .. "/runs/", function(id, old) return convert_run(queue, id, old) end)
  for _, kind in ipairs { "cron", "cron-cancel" } do
    while not try_delete_controls(queue, kind) do mk.task.sleep(RETRY_MS) end
  end
  mk.task.spawn(queue.import, queue, queue.name .. "/results/", convert_result, { follow = true })
  mk.task.spawn(queue.import, queue, queue.name .. "/requests/",
    function(name, old) return convert_request(configured, name, old) end, { follow = true })
end

-- Stores the results that release 0.3 saved on this node during a shutdown without a quorum.
local function deliver_saved()
  local path = mk.info().app .. ".results"
  local saved = mk.msgpack.decode(mk.fs.read(path) or "")
  if type(saved) ~= "table" then return end
  for key, result in pairs(saved) do
    while not mk.kv.set(key, result, { reserve = true }) do mk.task.sleep(RETRY_MS) end
  end
  mk.fs.remove(path)
end

function import.start(queue, configured)
  mk.task.spawn(deliver_saved)
  -- The last node of release 0.3 cannot be drained unless the others promise to take over its jobs.
  mk.cluster.handle(queue.name .. ".successor", function(names)
    local accepted = {}
    for _, name in ipairs(names) do
      accepted[name] = configured[name] and mk.job.is_eligible(configured[name])
    end
    return accepted
  end)
end

return import
