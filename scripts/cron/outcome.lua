-- What the end of an attempt means for its run and its job. These functions change a cron.records object in
-- memory; the caller commits the record.
local core = require "moonkeeper.core"
local mk = require "moonkeeper"
local stored = require "moonkeeper.job.stored"

local RESULT_FIELDS = { "code", "signal", "err", "reason", "output", "duration_ms", "canceled_by" }
local MAY_RETRY = { failed = true, timeout = true, interrupted = true }
local DROP_REASONS = {
  skipped = "an earlier run had not finished", missed = "no node could start it in time",
}

local outcome = {}

-- ---- the job's last failure ----------------------------------------------------------------------

-- Returns the settings that can make a run fail.
local function command_of(o)
  return { o.argv, o.env or 0, o.cwd or 0, o.timeout_ms or 0, o.nodes or 0, o.labels or 0, o.user }
end

-- Returns a hash of those settings that is safe to store. Arguments and variables can be secret, so only
-- their total length is included.
local function outline(o)
  local command = command_of(o)
  command[1], command[2] = o.argv[1], #mk.msgpack.encode { o.argv, o.env or 0 }
  return mk.job.fingerprint(command)
end

-- Returns true if a job has been changed since its failure. After a restart of the app, only the outline of
-- the previous options is known.
function outcome.is_obsolete(failure, options, previous_options)
  if type(failure) ~= "table" then return false end
  if not previous_options then return failure.command ~= nil and failure.command ~= outline(options) end
  return mk.msgpack.encode(command_of(previous_options)) ~= mk.msgpack.encode(command_of(options))
end

local function describe_exit(value)
  return value.reason or value.err or mk.job.describe_exit(value) or "ended without an exit status"
end

-- Updates the fields of the job key from which cron.monitor derives problems and metrics.
local function summarize_attempt(store, value, state, is_retrying)
  local job = store.state
  job.duration_ms = value.duration_ms or job.duration_ms
  if state == "ok" then
    job.succeeded_ms, job.failure = mk.time.wall_ms(), nil
  elseif state ~= "canceled" then
    job.failure = { state = state, node = value.node, lease = value.lease, reason = describe_exit(value),
      is_retrying = is_retrying }
    -- The value of a reference may differ between nodes, which would look like a change.
    if not job.removed and not core.has_secrets() then job.failure.command = outline(store.options) end
  end
end

-- ---- runs ----------------------------------------------------------------------------------------

local function finish(store, record, state)
  local job, value = store.state, record.value
  store:close(record)
  value.state, value.ended_ms = state, mk.time.wall_ms()
  store:count(state, 1)
  job.last = { slot_ms = value.slot_ms, state = state, ended_ms = value.ended_ms }
  if state == "skipped" then job.last.reason = value.reason end
  -- The failure no longer has a retry ahead. An operator who cancels that retry has dealt with the failure.
  if value.attempt > 0 and type(job.failure) == "table" and job.failure.is_retrying then
    job.failure.is_retrying = false
    if state == "canceled" then job.failure = nil end
  end
end

local function requeue(store, record, after)
  local value, retry_ms = record.value, store.options.retry_ms
  value.state, value.retry_after = "queued", after
  value.not_before_ms = mk.time.cluster_time_ms() + retry_ms
  record.due_ms = mk.time.now_ms() + retry_ms
end

-- Exempts an attempt from the retry limit. A job without retries is never started twice.
local function refund(store, value)
  if store.options.retries > 0 then value.refunded = stored.count(value.refunded) + 1 end
end

local function has_attempts_left(store, value)
  local retries = store.options.retries
  return retries > 0 and value.attempt <= retries + stored.count(value.refunded)
end

local function log(store, value, state)
  local level = (state == "ok" or state == "canceled") and "info" or "warn"
  mk.log[level]("cron: " .. state, { job = store.name, slot = value.slot,
    attempt = value.attempt, code = value.code, signal = value.signal, err = value.err or value.reason })
end

local function record_cancellation(store, value)
  mk.history.record("run_canceled",
    ("the run %s of job %s was %s"):format(value.slot, store.name, value.reason), { subject = store.name })
end

-- Ends a queued run without a further attempt. `reason` is stored if the state does not imply it.
function outcome.drop(store, record, state, reason)
  local value = record.value
  value.reason = reason or value.reason
  log(store, value, state)
  if state == "canceled" then
    record_cancellation(store, value)
  else
    mk.history.record("run_skipped", ("job %s %s its run of %s: %s"):format(store.name, state, value.slot,
      reason or DROP_REASONS[state]), { subject = store.name, severity = "warning" })
  end
  finish(store, record, state)
end

function outcome.describe_pause(store) return "the job was paused by " .. tostring(store.state.paused_by) end

-- Skips a slot of a paused job. That is expected, so it is neither logged nor recorded as an event.
function outcome.skip_paused(store, record)
  record.value.reason = outcome.describe_pause(store)
  finish(store, record, "skipped")
end

-- ---- attempts ------------------------------------------------------------------------------------

-- Finishes a running record or queues it for a retry.
local function end_attempt(store, record, state)
  local value = record.value
  if value.canceled_by and state ~= "ok" then
    state, value.reason = "canceled", "canceled by " .. tostring(value.canceled_by)
  end
  log(store, value, state)
  if state == "canceled" then
    record_cancellation(store, value)
  elseif state ~= "ok" then
    mk.history.record("run_failed",
      ("job %s did not succeed on %s: %s"):format(store.name, value.node, describe_exit(value)),
      { subject = store.name, severity = (state == "failed" or state == "timeout") and "error" or "warning" })
  end
  local is_retrying = MAY_RETRY[state] ~= nil and has_attempts_left(store, value)
  summarize_attempt(store, value, state, is_retrying)
  if is_retrying then return requeue(store, record, state) end
  finish(store, record, state)
end

-- Ends an attempt whose lease is gone although it has not stored a result.
function outcome.lose_attempt(store, record)
  local value = record.value
  value.reason = ("the outcome is unknown: %s crashed, was unreachable or was shut down without a quorum")
    :format(value.node)
  value.lost_lease = value.lease
  end_attempt(store, record, "interrupted")
end

local function copy_result(value, result)
  for _, name in ipairs(RESULT_FIELDS) do value[name] = result[name] or value[name] end
end

local function apply_timely_result(store, record, result)
  local value = record.value
  if result.is_unstarted and not value.kill then -- The claim is undone.
    value.state, value.attempt = "queued", value.attempt - 1
    value.node, value.lease, value.started_ms = nil, nil, nil
    return
  end
  copy_result(value, result)
  if result.is_planned then refund(store, value) end
  end_attempt(store, record, tostring(result.state))
end

-- Takes back what lose_attempt() has recorded in the job key about the last attempt of a run.
local function retract_loss(store, value)
  local job = store.state
  if type(job.failure) == "table" and job.failure.lease == value.lease then job.failure = nil end
  if not value.ended_ms then return end
  store:count("interrupted", -1)
  job.retracted = stored.count(job.retracted) + 1 -- The exported counter must not decrease.
  if type(job.last) == "table" and job.last.slot_ms == value.slot_ms then job.last = nil end
end

-- Returns true if a scheduled run has never started, and its job forbids starting it this late.
local function has_missed_window(options, value, result)
  local has_never_started = result.is_unstarted and value.attempt == 1
  if not has_never_started or options.missed ~= "skip" or value.slot:find("+", 1, true) then return false end
  return mk.time.wall_ms() - value.slot_ms > options.window_ms
end

-- A run that is too late or that a later one has superseded gets its true state, but no further attempt.
local function correct_superseded(store, value, result)
  local job, state = store.state, tostring(result.state)
  if result.is_unstarted then state = "missed" end
  if state ~= value.state then
    retract_loss(store, value)
    value.state = state
    store:count(state, 1)
  elseif type(job.failure) == "table" and job.failure.lease == value.lease then
    job.failure.reason = describe_exit(value)
  end
end

-- Records the success of a run whose retry has been dropped. The retry remains counted as skipped or
-- canceled, because the exported counters must not decrease.
local function correct_dropped(store, value, result)
  local job = store.state
  value.state, value.reason, value.retry_after = "ok", nil, nil
  copy_result(value, result)
  store:count("ok", 1)
  if type(job.failure) == "table" and job.failure.lease == value.lease then job.failure = nil end
  if type(job.last) == "table" and job.last.slot_ms == value.slot_ms then
    job.last.state, job.last.reason = "ok", nil
  end
end

-- The record describes the later attempt, so only the history can show that the retry was unnecessary.
local function report_repetition(store, value)
  local message = ("job %s repeated its run of %s, which had succeeded on a node that reported too late")
    :format(store.name, value.slot)
  mk.log.warn("cron: repeated a successful run", { job = store.name, slot = value.slot })
  mk.history.record("run_repeated", message, { subject = store.name, severity = "warning" })
end

-- Corrects the record of an attempt that was considered lost, for example because its node was the last one
-- to shut down. The run may have been retried or finished in the meantime.
local function apply_late_result(store, record, lease_id, result)
  local value = record.value
  local is_last_attempt, was_lost = tostring(value.lease) == lease_id, tostring(value.lost_lease) == lease_id
  if was_lost then value.lost_lease = nil end -- A result can be delivered twice.
  if not is_last_attempt then
    if was_lost and (result.is_planned or result.is_unstarted) then refund(store, value) end
    if was_lost and result.state == "ok" then report_repetition(store, value) end
    return
  end
  if not was_lost or value.state ~= "interrupted" and value.state ~= "queued" then
    if was_lost and result.state == "ok" then return correct_dropped(store, value, result) end
    local reason = value.reason
    copy_result(value, result)
    if value.state ~= "interrupted" then value.reason = reason end -- It explains why the run has ended.
    return
  end
  value.reason = nil
  local is_over = store.history:newest() ~= record.id or has_missed_window(store.options, value, result)
  if value.ended_ms and is_over then
    copy_result(value, result)
    return correct_superseded(store, value, result)
  end
  retract_loss(store, value)
  if value.ended_ms then store.open[#store.open + 1] = record end
  if value.attempt == 1 then value.retry_after = nil end
  value.ended_ms, record.due_ms = nil, nil
  apply_timely_result(store, record, result)
end

-- Applies the result that the attempt with this lease has stored. Returns the changed record, or nil.
function outcome.apply_result(store, lease_id, result)
  if type(result) ~= "table" then return nil end
  local running = store:running()
  if running and tostring(running.value.lease) == lease_id then
    apply_timely_result(store, running, result)
    return running
  end
  for saved in store:stored_runs() do
    -- A result in a backup of release 0.2 has no slot.
    if saved.value.slot == result.slot or not result.slot and tostring(saved.value.lease) == lease_id then
      local record = store:find_open(saved.value.slot) or saved
      apply_late_result(store, record, lease_id, result)
      return record
    end
  end
end

return outcome
