-- Replicated state of a worker. Each attempt is recorded before it starts, so that it counts even
-- if it crashes the node. The fields are:
--
--   failures      consecutive attempts on this node in which the worker did not become healthy
--   losses        consecutive node failures during startup
--   suspects      process ID of each node whose failure is not yet confirmed to be a crash
--   exits         exits on any node since the worker was last healthy
--   exits_total   all exits
--   failed_on     set of the nodes that have given up on the worker since it was last healthy
--   drained       draining nodes that the worker has left; see worker.handover
--   tried         by node, the version of the drain during which the worker has failed there
--   trial         version of the app on whose trial all of those exits occurred, if there is one
--   order         version of the last order that an owner has carried out; see worker.orders
local mk = require "moonkeeper"
local handover = require "worker.handover"
local probe = require "worker.probe"
local stored = require "worker.stored"

local RETRY_MS = 100
local ARGV_BYTES_MAX = 512

local Attempts = {}
Attempts.__index = Attempts

local attempts = {}

-- Changing the command resets the counters. Secrets are omitted, because a reader of the record could
-- recover them from the hash.
local function fingerprint(worker)
  return mk.job.fingerprint(mk.config.conceal { worker.argv, worker.env or 0, worker.cwd or 0, worker.user })
end

-- Returns the command for display, or nil if any part of it may be secret. The record is rewritten often, so
-- a long command is shortened.
local function abbreviate(argv)
  if mk.config.has_secrets() then return nil end
  local shown, bytes = {}, 0
  for i, word in ipairs(argv) do
    bytes = bytes + #word + 1
    if bytes > ARGV_BYTES_MAX then
      shown[i] = "..."
      break
    end
    shown[i] = word
  end
  return shown
end

-- Probes each suspect node to determine whether it crashed. The failure is no longer counted if the node was
-- only paused or partitioned, or if it shut down when it had no quorum to record that. A node that does not
-- respond remains suspect.
function Attempts:review_losses()
  for node, process in pairs(self.suspects) do
    local fate = probe.ask_fate(node, process)
    if fate then self.suspects[node] = nil end
    if fate and fate ~= "crashed" then self.losses = math.max(0, self.losses - 1) end
    if fate == "stopped" and node == mk.info().id then self.failures = math.max(0, self.failures - 1) end
  end
end

-- Loads the state of a worker for a new owner; see worker.placement.
function attempts.new(owner, prefix, worker)
  local self = setmetatable({ owner = owner, name = worker.name, key = prefix .. "/workers/" .. worker.name,
    command = fingerprint(worker), argv = abbreviate(worker.argv), failures = 0, losses = 0, exits = 0,
    exits_total = 0, order = 0, suspects = {}, failed_on = {}, drained = {}, tried = {},
    app_version = mk.info().app_version }, Attempts)
  local record = self:fetch()
  if type(record) ~= "table" then return self end
  self.exits_total, self.order = stored.count(record.exits_total), stored.count(record.order)
  self.drained, self.tried = handover.inherit(record), stored.table(record.tried)
  if record.command ~= self.command then
    if record.node == mk.info().id or record.app_version ~= self.app_version then return self end
    -- The command can differ between nodes, because of a reference's default or a local configuration.
    -- Without failed_on, two broken nodes would pass the worker to each other forever.
    self.failed_on = stored.table(record.failed_on)
    -- A local app may also have been changed, but that would have stopped the attempt.
    if not self.app_version and record.state ~= "running" then return self end
  end
  self.losses, self.exits = stored.count(record.losses), stored.count(record.exits)
  self.reason, self.output, self.trial = record.reason, record.output, record.trial
  self.failed_on, self.suspects = stored.table(record.failed_on), stored.table(record.suspects)
  if record.node == mk.info().id then self.failures = stored.count(record.failures) end
  if record.state == "running" and stored.count(record.failures) > 0 and record.node then
    self.losses, self.suspects[record.node] = self.losses + 1, record.process
  end
  self:review_losses()
  self.suspended_until_ms = record.state == "given_up" and stored.count(record.until_ms) or nil
  return self
end

-- Returns true if the worker may be running under the other kind of owner. Ownership by the leader and
-- ownership through a singleton are not mutually exclusive, and both are in use while a change to `sticky` is
-- rolled out.
function Attempts:has_other_instance(record)
  if type(record) ~= "table" or record.state ~= "running" then return false end
  if (record.ticket == nil) == (self.owner.ticket == nil) then return false end
  if record.ticket then
    local ticket, err = mk.kv.get(tostring(record.ticket))
    return ticket ~= nil or err ~= nil
  end
  local status = mk.raft.status()
  if status.leader_id and status.term > stored.count(record.term) then return false end
  local reply = probe.ask(record.node)
  return not reply or reply.tokens[self.name] == record.token
end

-- Returns the stored record or nil. Retries on errors and waits while the worker may be running under the
-- other kind of owner.
function Attempts:fetch()
  while true do
    local record, version = mk.kv.get(self.key)
    if type(version) ~= "table" and not self:has_other_instance(record) then
      self.version = version or 0
      return record
    end
    mk.task.sleep(RETRY_MS)
  end
end

-- Stores the state so that operators and the next owner can read it. Retries until the write is committed.
function Attempts:write(state, extra)
  local owner = self.owner
  local record = { state = state, node = mk.info().id, process = mk.job.process_id(),
    at_ms = mk.time.wall_ms(), token = owner.token, term = owner.term, ticket = owner.ticket,
    command = self.command, argv = self.argv, order = self.order, trial = self.trial,
    app_version = self.app_version,
    failures = self.failures, losses = self.losses, exits = self.exits, exits_total = self.exits_total,
    reason = self.reason, output = self.output, suspects = next(self.suspects) and self.suspects,
    failed_on = next(self.failed_on) and self.failed_on, drained = next(self.drained) and self.drained,
    tried = next(self.drained) and next(self.tried) and self.tried }
  for name, value in pairs(extra or {}) do record[name] = value end
  while true do
    local results, err = owner.write { op = "set", key = self.key, value = record, if_version = self.version }
    if results then
      self.version = results[1].version
      return
    end
    -- The node is shutting down without a quorum. The next owner learns of the stop from worker.probe.
    if err.code == "shutdown" and state == "stopped" then return end
    mk.log.debug("worker: retrying after error", { err = tostring(err) })
    mk.task.sleep(RETRY_MS)
    if err.code == "conflict" then self:fetch() end
  end
end

function Attempts:begin()
  self.failures = self.failures + 1
  self:write "running"
end

function Attempts:clear_losses() self.losses, self.suspects = 0, {} end

function Attempts:forget_failures()
  self.failures, self.exits, self.failed_on = 0, 0, {}
  self:clear_losses()
  self.reason, self.output, self.trial = nil, nil, nil
end

-- An order gives the worker a fresh start, without a backoff or a suspension.
function Attempts:accept_order(version)
  self.order, self.suspended_until_ms = version, nil
  self:forget_failures()
end

-- Records an exit. The reason and output remain in the record until the worker is healthy again. `trial` is
-- the result of mk.health.trial(). That version is not to blame if the same command was already failing under
-- an accepted version.
function Attempts:record_exit(reason, output, trial)
  local is_new = trial and (self.exits == 0 or self.trial ~= nil and self.trial ~= trial.previous)
  self.trial = is_new and trial.version or nil
  self.exits, self.exits_total = self.exits + 1, self.exits_total + 1
  self.reason, self.output = reason, output
  handover.prune(self.drained)
  self:write "waiting"
end

-- Removes a gracefully stopped attempt from the failure count.
function Attempts:refund()
  self.failures = math.max(0, self.failures - 1)
  self:write "stopped"
end

return attempts
