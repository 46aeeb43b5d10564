-- Replicated state of a job: the job key and one record per slot.
local mk = require "moonkeeper"
local spans = require "cron.spans"

local DELETE_MAX = 50 -- records deleted per command
local JUMP_WARN_MS = 60000 -- Larger backward clock jumps are logged.

local Records = {}
Records.__index = Records

local records = {}

function records.new(lead, prefix, options)
  return setmetatable({
    lead = lead, options = options,
    key = prefix .. "/jobs/" .. options.name,
    runs_prefix = prefix .. "/runs/" .. options.name .. "/",
    -- load() adds `state` and `version` of the job key, and the records: `all` (oldest first),
    -- `known` (by key) and `open` (queued or running). A record's due_ms is its retry time on the
    -- local monotonic clock.
  }, Records)
end

local function format_time(ms) return os.date("!%Y-%m-%dT%H:%M:%SZ", ms // 1000) end

-- Atomically writes the job key and the changed records, and deletes obsolete records. Retries
-- while the outcome is unknown. Raises an error on loss of leadership or a conflicting write.
function Records:commit(changed, request, obsolete)
  local running = self:find("running")[1]
  self.state.running = running and { slot = running.value.slot, node = running.value.node }
  self.state.queued = #self:find "queued"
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
  if request then ops[#ops + 1] = { op = "delete", key = request.key, if_version = request.version } end
  repeat
    local done, err = mk.kv.txn(ops, { fence = self.lead.token, reserve = true })
    local version = done and done[1].version
    if not version then
      self.lead:check()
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

-- Loads the replicated state at startup and after errors. Running records other than running_key
-- are marked as interrupted, because their processes stopped before this leadership began.
function Records:load(running_key)
  local state, version = mk.kv.get(self.key)
  if not state and version then error(version, 0) end
  local o, now_ms = self.options, mk.time.wall_ms()
  self.state, self.version = type(state) == "table" and state or {}, version or 0
  if type(self.state.counts) ~= "table" then self.state.counts = {} end
  self.all = {}
  for _, item in ipairs(assert(mk.kv.list(self.runs_prefix))) do
    if is_record(item.value) then
      self.all[#self.all + 1] = item
    else
      mk.log.warn("cron: ignoring invalid run record", { key = item.key })
    end
  end
  local is_changed = self.state.schedule ~= o.schedule or self.state.tz ~= o.tz or self.state.removed
  if is_changed or math.type(self.state.considered_ms) ~= "integer" then
    self.state.considered_ms = now_ms -- A new schedule does not apply retroactively.
  end
  for _, name in ipairs { "name", "schedule", "tz", "argv", "overlap", "missed", "window_ms", "history" } do
    self.state[name] = o[name]
  end
  self.state.removed, self.state.processed = nil, spans.read(self.state.processed)
  self.open, self.known = {}, {}
  for _, record in ipairs(self.all) do
    local value = record.value
    self.known[record.key] = true
    if not value.ended_ms then self.open[#self.open + 1] = record end
    local pause_ms = (value.not_before_ms or 0) - mk.time.cluster_time_ms()
    record.due_ms = mk.time.now_ms() + math.max(0, math.min(pause_ms, o.retry_ms))
  end
  local interrupted = {}
  for _, record in ipairs(self:find "running") do
    if record.key ~= running_key then
      self:complete(record, "interrupted")
      interrupted[#interrupted + 1] = record
    end
  end
  self:commit(interrupted)
end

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
  -- Slots that were missed because the clock was ahead are in the future again.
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
    self:commit({}, nil, table.move(obsolete, i, i + DELETE_MAX - 1, 1, {}))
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

-- Finishes a run or queues it for a retry. is_planned indicates a leadership transfer, which
-- refunds the attempt. A job without retries is never started twice.
function Records:complete(record, state, details, is_planned)
  local value, now_ms = record.value, mk.time.wall_ms()
  for name, detail in pairs(details or {}) do value[name] = detail end
  mk.log[state == "ok" and "info" or "warn"]("cron: " .. state, { job = self.options.name, slot = value.slot,
    attempt = value.attempt, code = value.code, signal = value.signal, err = value.err })
  local may_retry = state == "failed" or state == "timeout" or state == "interrupted"
  local retries = self.options.retries
  if is_planned and retries > 0 then value.refunded = (math.tointeger(value.refunded) or 0) + 1 end
  if may_retry and retries > 0 and value.attempt <= retries + (math.tointeger(value.refunded) or 0) then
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
