-- Executes one attempt under its own lease, so that the attempt can continue after a leader change.
--
--   1. The attempt obtains a lease.
--   2. One transaction, fenced by the leadership, marks the run as running and attaches the job's
--      active key to the lease. The process starts only after this claim is known to be committed.
--   3. After the process has exited, the attempt stores its result and releases the lease.
--
-- The active key therefore outlives the process, and no leader starts an attempt while it exists.
local core = require "moonkeeper.core"
local mk = require "moonkeeper"

local RETRY_MS = 250
local REPORT_MS = 1000 -- time limit for one attempt to store a result
local OUTPUT_BYTES = 1024
local RENEWALS_PER_LEASE = 8

local Run = {}
Run.__index = Run

local run = {}

local pending = mk.task.channel(64)
local results_topic -- topic on which other nodes send results for the leader to store
local stop_reason = "the cron application was stopped or restarted"

local function expand_argv(argv, values)
  local out = {}
  for i, text in ipairs(argv) do out[i] = text:gsub("{(%l+)}", values) end
  return out
end

-- Returns the log index of the claim, which is the attempt's fencing token, or nil if the claim failed. After
-- an error, the claim may still have been committed, because leadership can be lost between the commit and
-- the reply. If the node cannot determine the outcome within lease_ms, it abandons the attempt, because its
-- lease would otherwise block the job.
function Run:claim()
  local ok, err = pcall(self.records.claim, self.records, self.record, self.lease.id)
  local index = self.records.version
  self.claim_error = not ok and err
  self.claim_finished:set()
  if ok then return index end
  local until_ms = mk.time.now_ms() + self.options.lease_ms
  while mk.time.now_ms() < until_ms do
    local holder, version = mk.kv.get(self.records.active_key)
    if holder ~= nil or not version then return holder == self.lease.id and version or nil end
    mk.task.sleep(RETRY_MS)
  end
end

-- Stops the process when a leader requests termination, as the "kill" overlap policy requires.
function Run:await_kill()
  for ev in mk.kv.watch(self.record.key, { initial = true }) do
    if type(ev.value) == "table" and ev.value.kill and ev.value.lease == self.lease.id then break end
  end
  self.is_killed = true
  self.process:stop()
end

-- Runs the program and returns the outcome. Also returns a reason if the exit status does not explain the
-- outcome.
function Run:execute()
  local o, env = self.options, {}
  local values = { job = o.name, slot = self.slot, attempt = tostring(self.attempt) }
  for name, value in pairs(o.env or {}) do env[name] = value end
  env.CRON_JOB, env.CRON_SLOT, env.CRON_ATTEMPT = values.job, values.slot, values.attempt
  env.MOONKEEPER_FENCE = tostring(self.token)
  self.started_ms = mk.time.now_ms()
  self.process = assert(mk.exec.spawn(expand_argv(o.argv, values),
    { env = env, cwd = o.cwd, stop_ms = self.stop_ms, tail_bytes = OUTPUT_BYTES }))
  local killer = mk.task.spawn(self.await_kill, self)
  local status = self.process:wait(o.timeout_ms)
  killer:cancel("the run has finished")
  if self.is_killed then return "killed", "the next run was due" end
  if not status then return "timeout", ("exceeded the time limit of %d ms"):format(o.timeout_ms) end
  if status.signal and not self.lease:valid() then return nil end
  return status.code == 0 and "ok" or "failed"
end

-- Stops the process if necessary and returns the result of the attempt.
function Run:collect_result()
  local result = { state = self.state, reason = self.reason, err = self.err }
  if not result.state then
    local is_lost = self.lease:is_lost()
    result.state, result.is_planned = "interrupted", not is_lost
    result.reason = is_lost and mk.info().id .. " could not renew the lease of the run" or stop_reason
  end
  if self.process then
    local status = self.process:stop() or {}
    result.code, result.signal, result.output = status.code, status.signal, self.process:tail()
    result.duration_ms = mk.time.now_ms() - self.started_ms
  end
  return result
end

-- Stores a result, omitting the output if it is too large to store. Returns true, or nil and an error.
local function store_result(key, result)
  local done, err = mk.kv.set(key, result, { timeout_ms = REPORT_MS })
  if err and (err.code == "quota_exceeded" or err.code == "too_large") then
    result.output = result.output and "(output not stored: " .. err.code .. ")"
    done, err = mk.kv.set(key, result, { timeout_ms = REPORT_MS, reserve = true })
  end
  return done and true, err
end

-- A node with a full or hung disk cannot complete a write. If the leader did not store the result on its
-- behalf, the node would keep the lease of a finished run, and the job would never run again.
local function store_result_on_leader(key, result)
  local leader = mk.raft.status().leader_id
  return leader and leader ~= mk.info().id
    and mk.cluster.call(leader, results_topic, { key = key, result = result }, 2 * REPORT_MS)
end

-- Tries to store the result of a claimed attempt so that the leader can process it. Returns false if a retry
-- is needed.
function Run:try_report()
  if not self.token or self.is_reported then return true end
  self.result = self.result or self:collect_result()
  local key = self.records.results_prefix .. self.lease.id
  local done, err = store_result(key, self.result)
  if err and err.code == "shutdown" then return true end
  self.is_reported = done or store_result_on_leader(key, self.result)
  return self.is_reported
end

function Run:report()
  while not self:try_report() do mk.task.sleep(RETRY_MS) end
end

-- This function runs while the lease is held. A planned stop is reported before the lease is revoked, so that
-- the leader does not mistake it for a node failure.
function Run:work()
  mk.task.defer(function()
    if not self.lease:is_lost() then self:try_report() end
  end)
  self.token = self:claim()
  if not self.token then return end
  local ok, state, reason = pcall(self.execute, self)
  if ok then
    self.state, self.reason = state, reason
  elseif self.lease:valid() then
    mk.task.checkpoint() -- Raises an error if this task was canceled.
    self.state, self.err = "failed", core.public_error("job " .. self.options.name, state)
  end
  self:report()
end

function Run:main()
  mk.task.defer(function() self.claim_finished:set() end)
  local lease_ms, grace_ms = self.options.lease_ms, self.stop_ms + REPORT_MS
  local lease, err = mk.lease.grant(mk.lease.ttl_for(lease_ms, grace_ms),
    { grace_ms = grace_ms, renew_ms = lease_ms // RENEWALS_PER_LEASE })
  self.lease, self.claim_error = lease, err or self.claim_error
  if not lease then return end
  lease:run(self.work, self)
  self:report() -- A late result is still used to add the exit status and output to the record.
  -- After a loss of quorum, the new leader extends all leases. Revoke this attempt's lease so that it does
  -- not block the job unnecessarily.
  if lease:is_lost() and self.result and (self.result.code or self.result.signal) then
    mk.raft.propose("kv", "lease_revoke", { id = lease.id })
  end
end

-- Starts the next attempt of a queued run and waits until the claim is committed. Raises an error if the
-- claim may have failed; `records` must then be loaded again.
function run.start(records, record, stop_ms)
  local self = setmetatable({
    records = records, record = record, options = records.options, stop_ms = stop_ms,
    slot = record.value.slot, attempt = record.value.attempt + 1,
    claim_finished = mk.task.event(), claim_error = "cannot claim the run: its lease has ended",
  }, Run)
  pending:send(self)
  self.claim_finished:wait()
  if self.claim_error then error(self.claim_error, 0) end
end

-- Starts the task that owns all attempts. Must be called outside mk.while_leader.
function run.start_executor(prefix)
  results_topic = prefix .. ".result"
  mk.cluster.handle(results_topic, function(request) return (store_result(request.key, request.result)) end)
  mk.on("shutdown", function() stop_reason = mk.info().id .. " was shut down" end, { name = "cron" })
  mk.task.spawn(function()
    while true do mk.task.spawn(Run.main, (pending:recv())) end
  end)
end

return run
