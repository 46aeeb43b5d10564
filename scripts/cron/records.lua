-- Replicated state of a job: the job key and one record per slot.
local mk = require "moonkeeper"
local clock = require "cron.clock"
local outcome = require "cron.outcome"
local spans = require "cron.spans"

local DELETE_MAX = 50 -- records deleted per command
local PAGE_RECORDS = 100 -- records read per query
local JUMP_WARN_MS = 60000 -- Larger backward clock jumps are logged.

-- The command is not stored, because its arguments can contain secrets.
local STORED_OPTIONS = { "name", "schedule", "tz", "overlap", "missed", "window_ms", "history", "nodes",
  "labels", "spread" }
local REMOVED_OPTIONS = { retries = 0, retry_ms = 0, history = math.huge }

local Records = {}
Records.__index = Records

local records = {}

local function format_time(ms) return os.date("!%Y-%m-%dT%H:%M:%SZ", ms // 1000) end

-- ---- queries -------------------------------------------------------------------------------------

function Records:find(state)
  local found = {}
  for _, record in ipairs(self.open) do
    if record.value.state == state then found[#found + 1] = record end
  end
  return found
end

function Records:running() return self:find("running")[1] end

-- Returns the unfinished run with this slot, or nil.
function Records:find_open(slot)
  for _, record in ipairs(self.open) do
    if record.value.slot == slot then return record end
  end
end

-- Returns true if the slot was already handled. A started or skipped slot must not be processed
-- again after a clock change, even if its record was trimmed, so the job key also stores the
-- processed intervals. These intervals exclude missed slots.
function Records:is_known(slot_ms)
  return self.history:has(format_time(slot_ms)) or spans.has(self.state.processed, slot_ms)
end

-- Returns the time up to which the job has no slots, because it had not been deployed yet. Release 0.2 did
-- not record that time.
function Records:earliest_ms(now_ms)
  local state = self.state
  if not state.deployed then return math.mininteger end
  return clock.earliest_ms(state.deployed, now_ms, self.options.window_ms, state.processed[1] ~= nil)
end

-- Returns the next slot, or nil if there is none. The result is stored for the benefit of clients that cannot
-- evaluate a schedule themselves.
function Records:next_slot()
  if not self.schedule then return nil end
  local ok, next_ms = pcall(self.schedule.next, self.schedule, self.state.considered_ms)
  return ok and next_ms or nil -- considered_ms can be out of range if it was edited by hand.
end

-- The slot is substituted into commands, so it must be safe in a shell.
function records.is_slot(slot) return type(slot) == "string" and slot:find "^%w[%w:+_.-]*$" ~= nil end

-- Records can be edited by hand.
local function is_record(id, value)
  return type(value) == "table" and value.slot == id and records.is_slot(id) and type(value.state) == "string"
    and math.type(value.slot_ms) == "integer" and math.type(value.attempt) == "integer"
    and math.type(value.not_before_ms or 0) == "integer"
end

-- Returns an iterator over the stored run records, oldest first. They may not all fit in memory at once.
function Records:stored_runs()
  local items, position, has_more = {}, 0, true
  local function next_item()
    if position == #items and has_more then
      local after = items[position] and items[position].key
      local listed, err, page = mk.kv.list(self.runs_prefix, { limit = PAGE_RECORDS, after = after })
      items, position, has_more = listed or error(err, 0), 0, page.more
    end
    position = position + 1
    return items[position]
  end
  return function()
    for item in next_item do
      local id = item.key:sub(#self.runs_prefix + 1)
      if is_record(id, item.value) then return { id = id, key = item.key, value = item.value } end
      mk.log.warn("cron: ignoring invalid run record", { key = item.key })
    end
  end
end

-- ---- writing -------------------------------------------------------------------------------------

-- Retries while the outcome is unknown. Raises an error on loss of leadership or a conflicting write.
function Records:transact(ops, compare)
  repeat
    local done, err = mk.kv.txn(ops, { fence = self.lead.token, reserve = true, compare = compare })
    local version = done and done[1].version
    if not version then
      local found, found_version = mk.kv.get(self.key)
      if type(found) == "table" and found.write == self.state.write then
        version = found_version
      elseif err.code ~= "outcome_unknown" and err.code ~= "timeout" then
        error(err, 0)
      end
    end
    self.version = version
  until version
end

function Records:take_excess() return self.history:trim(self.options.history, self.open, DELETE_MAX) end

-- Atomically writes the job key and the changed records, and deletes the records that exceed the limits on
-- the history. `extra` can specify a further `op`, a `compare` list, and the IDs to `delete` instead.
function Records:commit(changed, extra)
  extra = extra or {}
  local state, running = self.state, self:running()
  state.running = running and { slot = running.value.slot, node = running.value.node }
  state.queued = #self:find "queued"
  self.history:set_queued(state.queued)
  state.next_ms = self:next_slot()
  state.write = math.random(0) -- Identifies this write if its reply is lost.
  local ops = { { op = "set", key = self.key, value = state, if_version = self.version } }
  for _, record in ipairs(changed) do self.history:put(record) end
  for _, id in ipairs(extra.delete or self:take_excess()) do
    ops[#ops + 1] = { op = "delete", key = self.runs_prefix .. id }
  end
  for _, record in ipairs(changed) do
    if self.history:has(record.id) then
      ops[#ops + 1] = { op = "set", key = record.key, value = record.value }
    end
  end
  ops[#ops + 1] = extra.op
  self:transact(ops, extra.compare)
end

-- Deletes all records that exceed the limits on the history.
function Records:trim()
  while true do
    local ids = self:take_excess()
    if not ids[1] then return end
    self:commit({}, { delete = ids })
  end
end

function Records:count(state, count)
  self.state.counts[state] = (self.state.counts[state] or 0) + count
end

-- Returns a new queued run for a slot or a manual request. The caller must commit it.
function Records:add(slot_ms, request)
  local id = format_time(slot_ms)
  if request then id = id .. "+" .. request.key:match("[^/]*$"):gsub("[^%w.-]", "_") end
  local record = { id = id, key = self.runs_prefix .. id,
    value = { slot = id, slot_ms = slot_ms, state = "queued", attempt = 0 } }
  local user = request and type(request.value) == "table" and request.value.user
  if type(user) == "string" then record.value.requested_by = user end
  self.open[#self.open + 1] = record
  return record
end

function Records:close(record)
  for i, other in ipairs(self.open) do
    if other == record then return table.remove(self.open, i) end
  end
end

-- Commits the start of the next attempt of a queued run and attaches the active key to the attempt's lease.
-- The claim fails if the job has been paused since the leader last looked.
function Records:claim(record, node, lease_id)
  local value = record.value
  record.value = { slot = value.slot, slot_ms = value.slot_ms, retry_after = value.retry_after,
    refunded = value.refunded, lost_lease = value.lost_lease, ignores_pause = value.ignores_pause,
    requested_by = value.requested_by, state = "running", attempt = value.attempt + 1, node = node,
    lease = lease_id, started_ms = mk.time.wall_ms() }
  self:commit({ record }, { compare = { { key = self.pause_key, version = self.state.pause_version or 0 } },
    op = { op = "set", key = self.active_key, value = lease_id, lease = lease_id, if_version = 0 } })
end

-- Requests termination of the running attempt by setting the `kill` flag in its record.
function Records:request_kill()
  local record = self:running()
  record.value.kill = true
  self:commit { record }
end

-- Resumes scheduling from now_ms after the clock has moved backward.
function Records:rewind(now_ms)
  local state, obsolete = self.state, {}
  if state.considered_ms - now_ms > JUMP_WARN_MS then
    mk.log.warn("cron: clock moved backward; resuming from the current time",
      { job = self.name, clock = format_time(now_ms), before = format_time(state.considered_ms) })
  end
  -- Slots that were marked as missed while the clock was ahead may now be in the future.
  for record in self:stored_runs() do
    local slot_ms = record.value.slot_ms
    local is_future = slot_ms > now_ms and not spans.has(state.processed, slot_ms)
    if record.value.state == "missed" and is_future then
      table.insert(obsolete, 1, { id = record.id, slot_ms = slot_ms })
    end
  end
  for first = 1, #obsolete, DELETE_MAX do
    local ids = {}
    for i = first, math.min(first + DELETE_MAX - 1, #obsolete) do
      ids[#ids + 1] = obsolete[i].id
      self.history:remove(obsolete[i].id)
      -- The next leader's clock may be ahead again, so a slot without a record must not count as considered.
      state.considered_ms = math.min(state.considered_ms, obsolete[i].slot_ms - 1)
    end
    self:commit({}, { delete = ids })
  end
  state.considered_ms = now_ms
  self:commit {}
end

-- ---- loading -------------------------------------------------------------------------------------

function Records:load_runs()
  self.history:clear()
  for record in self:stored_runs() do
    self.history:put(record)
    if not record.value.ended_ms then
      local pause_ms = (record.value.not_before_ms or 0) - mk.time.cluster_time_ms()
      record.due_ms = mk.time.now_ms() + math.max(0, math.min(pause_ms, self.options.retry_ms))
      self.open[#self.open + 1] = record
    end
  end
end

-- The script never moves considered_ms before the deployment, but an operator can do so in order to catch up
-- on earlier slots.
local function has_valid_deployment(state)
  if not clock.is_stamp(state.deployed) or math.type(state.considered_ms) ~= "integer" then return false end
  return state.considered_ms >= state.deployed.wall_ms
end

local function store_options(state, options, previous_options)
  local is_new = state.schedule ~= options.schedule or state.tz ~= options.tz or state.removed
  if is_new or math.type(state.considered_ms) ~= "integer" then
    state.deployed = clock.stamp() -- A new schedule does not apply retroactively.
    state.considered_ms = state.deployed.wall_ms
  end
  local is_changed = state.removed or outcome.is_obsolete(state.failure, options, previous_options)
  if is_changed then state.failure = nil end
  for _, name in ipairs(STORED_OPTIONS) do state[name] = options[name] end
end

-- Loads the state of a job and stores its options. `job` is { lead, prefix, name, history, options,
-- previous_options, schedule }; the options and the schedule are nil if the job was removed. The write also
-- invalidates any earlier write that is still in flight. Raises an error on failure.
function records.load(job)
  local function key_of(kind) return ("%s/%s/%s"):format(job.prefix, kind, job.name) end
  local state, version = mk.kv.get(key_of "jobs")
  if state == nil and version then error(version, 0) end
  if type(state) ~= "table" then state = {} end
  if type(state.counts) ~= "table" then state.counts = {} end
  if not has_valid_deployment(state) then state.deployed = nil end
  local must_write = job.options or version and (not state.removed or state.running or state.queued ~= 0)
  if job.options then store_options(state, job.options, job.previous_options) end
  state.removed, state.processed = not job.options or nil, spans.read(state.processed)
  local self = setmetatable({
    lead = job.lead, name = job.name, options = job.options or REMOVED_OPTIONS, schedule = job.schedule,
    key = key_of "jobs", active_key = key_of "active", runs_prefix = key_of "runs" .. "/",
    requests_prefix = key_of "requests" .. "/", results_prefix = key_of "results" .. "/",
    pause_key = mk.job.control_key("cron", job.prefix .. "/" .. job.name),
    state = state, version = version or 0, -- of the job key
    history = job.history,
    -- The queued and running records, oldest first. A record is { id, key, value, due_ms }, where due_ms is
    -- its retry time on the monotonic clock.
    open = {},
  }, Records)
  self:load_runs()
  if must_write then self:commit {} end
  return self
end

return records
