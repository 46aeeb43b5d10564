-- Replicated state of a job: the job key and one record per slot.
local mk = require "moonkeeper"
local spans = require "cron.spans"

local DELETE_MAX = 50 -- records deleted per command
local JUMP_WARN_MS = 60000 -- Larger backward clock jumps are logged.

local RESULT_FIELDS = { "code", "signal", "err", "reason", "output", "duration_ms" }

local Records = {}
Records.__index = Records

local records = {}

local function format_time(ms) return os.date("!%Y-%m-%dT%H:%M:%SZ", ms // 1000) end

-- Returns the next slot, or nil if there is none. The result is stored for the benefit of clients that cannot
-- evaluate a schedule themselves.
function Records:next_slot()
  if not self.schedule then return nil end
  local ok, next_ms = pcall(self.schedule.next, self.schedule, self.state.considered_ms)
  return ok and next_ms or nil -- considered_ms can be out of range if it was edited by hand.
end

-- Atomically writes the job key and the changed records, deletes obsolete records, and performs an
-- optional extra operation. Retries while the outcome is unknown. Raises an error on loss of
-- leadership or a conflicting write.
function Records:commit(changed, extra_op, obsolete)
  local running = self:running()
  self.state.running = running and { slot = running.value.slot, node = running.value.node }
  self.state.queued = #self:find "queued"
  self.state.next_ms = self:next_slot()
  self.state.write = math.random(0) -- Identifies this write if its reply is lost.
  local ops = { { op = "set", key = self.key, value = self.state, if_version = self.version } }
  local is_obsolete = {}
  for _, record in ipairs(obsolete or self:trim_history()) do
    is_obsolete[record.key] = true
    ops[#ops + 1] = { op = "delete", key = record.key }
  end
  for _, record in ipairs(changed) do
    if not is_obsolete[record.key] then
      ops[#ops + 1] = { op = "set", key = record.key, value = record.value }
    end
  end
  ops[#ops + 1] = extra_op
  repeat
    local done, err = mk.kv.txn(ops, { fence = self.lead.token, reserve = true })
    local version = done and done[1].version
    if not version then
      local found, found_version = mk.kv.get(self.key)
      if found and found.write == self.state.write then
        version = found_version
      elseif err.code ~= "outcome_unknown" and err.code ~= "timeout" then
        error(err, 0)
      end
    end
    self.version = version
  until version
end

-- Removes and returns the finished records that exceed the history limit.
function Records:trim_history()
  local taken, i = {}, 1
  while #self.all > self.options.history and i <= #self.all and #taken < DELETE_MAX do
    if self.all[i].value.ended_ms then
      taken[#taken + 1] = table.remove(self.all, i)
      self.known[taken[#taken].key] = nil
    else
      i = i + 1
    end
  end
  return taken
end

-- Records can be edited by hand. The slot is substituted into commands, so it must be safe in a shell.
local function is_record(value)
  return type(value) == "table" and type(value.slot) == "string" and type(value.state) == "string"
    and value.slot:find "^%w[%w:+_.-]*$"
    and math.type(value.slot_ms) == "integer" and math.type(value.attempt) == "integer"
    and math.type(value.not_before_ms or 0) == "integer"
end

function Records:load_runs()
  for _, record in ipairs(assert(mk.kv.list(self.runs_prefix))) do
    local value = record.value
    if is_record(value) then
      self.all[#self.all + 1], self.known[record.key] = record, true
      if not value.ended_ms then self.open[#self.open + 1] = record end
      local pause_ms = (value.not_before_ms or 0) - mk.time.cluster_time_ms()
      record.due_ms = mk.time.now_ms() + math.max(0, math.min(pause_ms, self.options.retry_ms))
    else
      mk.log.warn("cron: ignoring invalid run record", { key = record.key })
    end
  end
end

local function copy_options(state, o)
  local is_changed = state.schedule ~= o.schedule or state.tz ~= o.tz or state.removed
  if is_changed or math.type(state.considered_ms) ~= "integer" then
    state.considered_ms = mk.time.wall_ms() -- A new schedule does not apply retroactively.
  end
  -- The command is not stored, because its arguments can contain secrets.
  for _, name in ipairs { "name", "schedule", "tz", "overlap", "missed", "window_ms", "history" } do
    state[name] = o[name]
  end
end

-- Loads the state of a job and stores its options. The options and the schedule are nil if the job
-- was removed. The write also invalidates any earlier write that is still in flight. Raises an error
-- on failure.
function records.load(lead, prefix, name, options, schedule)
  local function key_of(kind) return ("%s/%s/%s"):format(prefix, kind, name) end
  local state, version = mk.kv.get(key_of "jobs")
  if state == nil and version then error(version, 0) end
  if type(state) ~= "table" then state = {} end
  if type(state.counts) ~= "table" then state.counts = {} end
  if options then copy_options(state, options) end
  state.removed, state.processed = not options or nil, spans.read(state.processed)
  local self = setmetatable({
    lead = lead, options = options or { name = name, retries = 0, retry_ms = 0, history = math.huge },
    key = key_of "jobs", active_key = key_of "active", runs_prefix = key_of "runs" .. "/",
    requests_prefix = key_of "requests" .. "/", results_prefix = key_of "results" .. "/",
    schedule = schedule,
    state = state, version = version or 0, -- of the job key
    -- A record is { key, value, due_ms }, where due_ms is its retry time on the monotonic clock.
    all = {}, -- records, oldest first
    open = {}, -- queued and running records
    known = {}, -- set of the records' keys
  }, Records)
  self:load_runs()
  if options or version then self:commit {} end
  return self
end

function Records:running() return self:find("running")[1] end

function Records:find(state)
  local found = {}
  for _, record in ipairs(self.open) do
    if record.value.state == state then found[#found + 1] = record end
  end
  return found
end

-- Returns true if the slot was already handled. A started or skipped slot must not be processed
-- again after a clock change, even if its record was trimmed, so the job key also stores the
-- processed intervals. These intervals exclude missed slots.
function Records:is_known(slot_ms)
  return self.known[self.runs_prefix .. format_time(slot_ms)] or spans.has(self.state.processed, slot_ms)
end

-- Resumes scheduling from now_ms after the clock has moved backward.
function Records:rewind(now_ms)
  local state, obsolete = self.state, {}
  if state.considered_ms - now_ms > JUMP_WARN_MS then
    mk.log.warn("cron: clock moved backward; resuming from the current time",
      { job = self.options.name, clock = format_time(now_ms), before = format_time(state.considered_ms) })
  end
  -- Slots that were marked as missed while the clock was ahead may now be in the future.
  for i = #self.all, 1, -1 do
    local record = self.all[i]
    local slot_ms = record.value.slot_ms
    local is_future = slot_ms > now_ms and not spans.has(state.processed, slot_ms)
    if record.value.state == "missed" and is_future then
      obsolete[#obsolete + 1] = table.remove(self.all, i)
      self.known[record.key] = nil
    end
  end
  for i = 1, #obsolete, DELETE_MAX do
    local batch = table.move(obsolete, i, i + DELETE_MAX - 1, 1, {})
    -- The next leader's clock may be ahead again, so a slot without a record must not count as considered.
    for _, record in ipairs(batch) do
      state.considered_ms = math.min(state.considered_ms, record.value.slot_ms - 1)
    end
    self:commit({}, nil, batch)
  end
  state.considered_ms = now_ms
  self:commit {}
end

-- Adds a record for a slot or a manual request.
function Records:add(slot_ms, state, request)
  local id = format_time(slot_ms)
    .. (request and "+" .. request.key:match("[^/]*$"):gsub("[^%w.-]", "_") or "")
  local record = { key = self.runs_prefix .. id,
    value = { slot = id, slot_ms = slot_ms, state = "queued", attempt = 0 } }
  self.all[#self.all + 1], self.open[#self.open + 1], self.known[record.key] = record, record, true
  if state ~= "queued" then self:complete(record, state) end
  return record
end

-- Commits the start of the next attempt of a queued run and attaches the active key to the attempt's lease.
function Records:claim(record, lease_id)
  local value = record.value
  record.value = { slot = value.slot, slot_ms = value.slot_ms, retry_after = value.retry_after,
    refunded = value.refunded, state = "running", attempt = value.attempt + 1, node = mk.info().id,
    lease = lease_id, started_ms = mk.time.wall_ms() }
  self:commit({ record },
    { op = "set", key = self.active_key, value = lease_id, lease = lease_id, if_version = 0 })
end

-- Requests termination of the running attempt by setting the `kill` flag in its record.
function Records:request_kill()
  local record = self:running()
  record.value.kill = true
  self:commit { record }
end

-- Moves the result of an attempt from its key into the run's record. If the attempt was already
-- recorded as interrupted, only the details are added.
function Records:apply_result(item)
  local lease_id, result, changed = item.key:sub(#self.results_prefix + 1), item.value, {}
  for _, record in ipairs(type(result) == "table" and self.all or {}) do
    local value = record.value
    if tostring(value.lease) == lease_id then
      for _, name in ipairs(RESULT_FIELDS) do value[name] = result[name] or value[name] end
      if value.state == "running" then self:complete(record, tostring(result.state), result.is_planned) end
      changed[1] = record
    end
  end
  self:commit(changed, { op = "delete", key = item.key })
end

local function describe_exit(value)
  return value.reason or value.err or value.signal and ("killed by SIG%s"):format(value.signal)
    or ("exited with code %s"):format(value.code)
end

local SKIP_REASONS = {
  skipped = "an earlier run had not finished", missed = "no node could start it in time",
}

-- Records an unsuccessful attempt, or a slot that did not run, in the event history.
local function record_event(name, record, state)
  local value = record.value
  local has_run = value.state == "running"
  local message = has_run
    and ("job %s did not succeed on %s: %s"):format(name, value.node, describe_exit(value))
    or ("job %s %s its run of %s: %s"):format(name, state, value.slot,
      record.skip_reason or SKIP_REASONS[state])
  mk.history.record(has_run and "run_failed" or "run_skipped", message,
    { subject = name, severity = (state == "failed" or state == "timeout") and "error" or "warning" })
end

-- Updates the fields of the job key from which cron.monitor derives problems and metrics.
function Records:summarize_attempt(value, outcome, is_retrying)
  local state = self.state
  state.duration_ms = value.duration_ms or state.duration_ms
  if outcome == "ok" then
    state.succeeded_ms, state.failure = mk.time.wall_ms(), nil
    return
  end
  state.failure = { state = outcome, node = value.node, reason = describe_exit(value),
    is_retrying = is_retrying }
end

-- Finishes a run or queues it for a retry. is_planned indicates a shutdown or a restart of the
-- application, in which case the attempt does not count toward the retry limit. A job without retries is
-- never started twice.
function Records:complete(record, state, is_planned)
  local value, now_ms = record.value, mk.time.wall_ms()
  mk.log[state == "ok" and "info" or "warn"]("cron: " .. state, { job = self.options.name, slot = value.slot,
    attempt = value.attempt, code = value.code, signal = value.signal, err = value.err or value.reason })
  if state ~= "ok" then record_event(self.options.name, record, state) end
  local may_retry = state == "failed" or state == "timeout" or state == "interrupted"
  local retries = self.options.retries
  if is_planned and retries > 0 then value.refunded = (math.tointeger(value.refunded) or 0) + 1 end
  local is_retrying = may_retry and retries > 0
    and value.attempt <= retries + (math.tointeger(value.refunded) or 0)
  if value.state == "running" then self:summarize_attempt(value, state, is_retrying) end
  if is_retrying then
    value.state, value.retry_after = "queued", state
    value.not_before_ms = mk.time.cluster_time_ms() + self.options.retry_ms
    record.due_ms = mk.time.now_ms() + self.options.retry_ms
    return
  end
  for i, other in ipairs(self.open) do
    if other == record then table.remove(self.open, i) break end
  end
  value.state, value.ended_ms = state, now_ms
  self.state.counts[state] = (self.state.counts[state] or 0) + 1
  self.state.last = { slot_ms = value.slot_ms, state = state, ended_ms = now_ms }
end

return records
