-- Converts the records of the queue to those that `moonkeeper cron` prints; see scripts/cron.md.
local view = {}

local function describe_exit(failure)
  if failure.signal then
    return "killed by SIG" .. failure.signal
  end
  return failure.code and "exited with code " .. failure.code
end

---@param kind mk.Kind
function view.job(name, kind)
  local cursor, current, last, failure =
    kind.cursor or {}, kind.current or {}, kind.last, kind.failure
  local job = {
    name = name,
    schedule = cursor.schedule,
    tz = cursor.tz,
    overlap = kind.policy.overlap,
    history = kind.policy.history,
    considered_ms = cursor.considered_ms,
    processed = cursor.processed,
    counts = kind.counts,
    queued = kind.queued,
    removed = kind.is_removed,
    succeeded_ms = kind.succeeded_ms,
    duration_ms = kind.duration_ms,
    paused_by = kind.pause and kind.pause.user,
  }
  for field, value in pairs(kind.policy.details or {}) do
    job[field] = value
  end
  if not kind.is_removed then
    job.next_ms = cursor.next_ms
  end
  job.running = current.node
    and { slot = current.slot, node = current.node, is_stopping = current.is_stopping }
  job.last = last
    and {
      slot_ms = last.slot_ms,
      state = last.outcome,
      ended_ms = last.ended_ms,
      reason = last.reason,
    }
  job.failure = failure
    and {
      state = failure.outcome,
      node = failure.node,
      is_retrying = failure.is_retrying,
      reason = failure.error or describe_exit(failure),
    }
  return job
end

---@param run mk.Run
function view.run(run)
  local record = {}
  for name in
    (
      "slot slot_ms state attempt node started_ms ended_ms duration_ms code signal output result "
      .. "requested_by canceled_by"
    ):gmatch "%S+"
  do
    record[name] = run[name]
  end
  if run.state ~= "queued" and run.state ~= "running" then
    record.state = run.outcome
  end
  record[run.outcome == "failed" and "err" or "reason"] = run.error
  record.retry_after = run.earlier and run.earlier[#run.earlier].outcome
  if run.state == "queued" then
    record.retry_after = run.outcome
  end
  return record
end

return view
