-- Moves the leadership and the singletons off a member before `moonkeeper members remove` removes
-- it. A removed node cannot revoke its leases, so its singletons would otherwise be down until they
-- expire. It cannot record the results of its runs either, so the command also waits for those.
--
-- The member gets a drain record, which also keeps the work from returning before the removal. The
-- record names a lease that this command renews. If the command is interrupted or has removed the
-- node that it was using, the nodes delete the record; see apps.manager.removals.
--
-- Only a service that fails to stop prevents the removal. No other failure may keep an operator
-- from repairing a cluster.
local cli = require "moonkeeper.cli"
local control = require "moonkeeper.cli.control"
local drain = require "moonkeeper.work.drain"
local keys = require "moonkeeper.util.control_keys"

local MINUTE_MS = 60000
local POLL_MS = 250
local LEASE_MS = 10000
local ACCEPT_MS = 15000 -- time for the member to find successors
local WAIT_MAX_MS = 180000 -- limit while work is ending; exceeds the default stop_ms of a service
local CLEAR_MS = 2000 -- time limit for deleting the record
-- The states in which the member holds a singleton or could take it.
local IS_INVOLVED =
  { starting = true, running = true, stopping = true, standby = true, failing = true }

---@class members.Handover
---@field id string The member.
---@field key string Key of its drain record.
---@field lease integer? Nil if the member was already draining because of `moonkeeper drain`.
---@field version integer? Version of the record, once this command has written it.
---@field is_draining boolean Whether the member may have a drain record, from an operator or this command.
---@field has_runs boolean? Whether the member had active runs when it was last asked.
local Handover = {}
Handover.__index = Handover

local function propose(command, args)
  return cli.request_machine("propose", "kv", command, args)
end

-- Returns true if a majority of the other voters is online, according to the member's status.
-- Otherwise, the cluster refuses the removal, and no work should move.
local function keeps_quorum(status)
  local is_offline = {}
  for _, peer in ipairs(status.peers) do
    is_offline[peer.id] = not peer.online
  end
  local voters = 0
  local online = 0
  for _, member in ipairs(status.members) do
    if member.voter and member.id ~= status.id then
      voters = voters + 1
      if not is_offline[member.id] then
        online = online + 1
      end
    end
  end
  return online > voters // 2
end

local function list_singletons(status)
  local singletons = {}
  for _, app in ipairs(status.apps) do
    for _, singleton in ipairs(app.singletons) do
      table.insert(singletons, singleton)
    end
  end
  return singletons
end

-- Returns the names of the work that the member has yet to hand over, and whether any of it is
-- stopping.
local function list_work(status)
  local work = {}
  local is_stopping = false
  -- The member could still win an election that is in progress.
  if status.role == "leader" or status.leader == "" then
    table.insert(work, "the leadership")
  end
  for _, singleton in ipairs(list_singletons(status)) do
    if IS_INVOLVED[singleton.state] then
      table.insert(work, singleton.name)
    end
    if singleton.state == "stopping" then
      is_stopping = true
    end
  end
  return work, is_stopping
end

-- Returns whether the member has active runs, and whether all apps have answered the drain record
-- of this version. An app that has not may still start a run.
local function find_runs(status, version)
  local has_runs = false
  local have_all_answered = true
  for _, app in ipairs(status.apps) do
    if app.drain and app.state ~= "failed" then
      local runs = app.drain.runs or 0 -- The first report lacks the field.
      if runs > 0 then
        has_runs = true
      end
      if app.drain.version < version then
        have_all_answered = false
      end
    end
  end
  return has_runs, have_all_answered
end

-- Writes the drain record, and grants the lease that it names. Returns its version, or nil and an
-- error.
local function write_record(self)
  local item, err = cli.request_machine("query", "kv", "get", { key = self.key })
  if not item then
    return nil, err
  end
  item = cli.decode(item)
  -- An operator's drain must outlast a removal that fails, so its record is written again without a
  -- lease. A record that has a lease comes from an earlier removal.
  local record = keys.read(item.value)
  local is_operators_drain = record and record.state and not record.lease
  if not is_operators_drain then
    local lease, lease_err = propose("lease_grant", { ttl_ms = LEASE_MS })
    if not lease then
      return nil, lease_err
    end
    self.lease = lease.id
    record = drain.completion(self.id) -- A member that is leaving must not take failing work back.
    record.lease = lease.id
  end
  record.is_removal = true
  record.action = "started to remove " .. self.id
  self.is_draining = true
  return control.try_set("node", self.id .. "/drain", record, item.version or 0)
end

local function exit_if_stop_has_failed(self, status)
  for _, singleton in ipairs(list_singletons(status)) do
    local failure = singleton.stop_failure
    -- A failure under an earlier drain record does not count, because the member tries again.
    if failure and failure.version >= self.version then
      self:cancel()
      cli.fail(
        "rejected",
        ("cannot remove %s: it keeps %s, because %s"):format(
          self.id,
          singleton.name,
          failure.reason
        ),
        "Repair that host or power it off, and repeat the command"
      )
    end
  end
end

local function note_runs(self)
  local note = "waiting up to %d minutes for the active runs on %s; "
    .. "to wait longer, interrupt this command and run moonkeeper drain %s"
  cli.note(note:format(WAIT_MAX_MS // MINUTE_MS, self.id, self.id))
end

-- Waits until the member has handed over `work` and finished its runs. Returns what remains of
-- `work` at the time limit. That limit is ACCEPT_MS, which starts again while work is ending, up to
-- WAIT_MAX_MS in total.
local function wait_for_work(self, work)
  local until_ms = cli.now_ms() + WAIT_MAX_MS
  control.wait(ACCEPT_MS, POLL_MS, function()
    local status = cli.request("status", self.id)
    if self.lease then
      propose("lease_keep", { id = self.lease })
    end
    local is_ending = false
    if status then
      exit_if_stop_has_failed(self, status)
      work, is_ending = list_work(status)
      local has_runs, have_all_answered = find_runs(status, self.version)
      if has_runs and not self.has_runs then
        note_runs(self)
      end
      self.has_runs = has_runs
      if #work == 0 and have_all_answered and not has_runs then
        return true
      end
      is_ending = is_ending or has_runs
    end
    if cli.now_ms() >= until_ms then
      return true
    end
    return nil, is_ending -- Keep waiting and, if work is ending, restart ACCEPT_MS.
  end)
  return work
end

---@param records table The control records of the nodes, as far as they are known.
---@return members.Handover
function Handover.new(id, records)
  local record = records[id .. "/drain"]
  return setmetatable({
    id = id,
    key = keys.path("node", id .. "/drain"),
    is_draining = record ~= nil and record.state ~= nil,
  }, Handover)
end

--- Returns when the member may be removed. cancel() or finish() must follow.
function Handover:run()
  -- The contacted node forwards the request, so the member need not be reachable from this host.
  local status = cli.request("status", self.id)
  if not status or not keeps_quorum(status) then
    return
  end
  local work = list_work(status)
  -- An app reports its runs only in answer to a drain record, which has not been written yet. No
  -- app has answered the highest version, so the result is true only if no app participates in
  -- drains.
  local _, have_all_answered = find_runs(status, math.maxinteger)
  if #work == 0 and have_all_answered and not self.is_draining then
    return
  end
  local version, err = write_record(self)
  if not version then
    return cli.note(("removing %s without a handover: %s"):format(self.id, err.message))
  end
  self.version = version
  cli.note(("waiting for %s to hand over its work"):format(self.id))
  work = wait_for_work(self, work)
  if #work > 0 then
    cli.note(
      ("removing %s, although it has not handed over %s"):format(self.id, table.concat(work, ", "))
    )
  end
  if self.has_runs then
    local note = "removing %s, although it has active runs, which will count as failed; "
      .. "run moonkeeper drain before you remove a member with long runs"
    cli.note(note:format(self.id))
  end
end

--- Lets a member that has not been removed take work again, unless an operator has drained it.
function Handover:cancel()
  if self.lease and self.version then
    propose("delete", { key = self.key, if_version = self.version })
  end
end

--- Deletes the drain record of the removed member, which a new member of the same name would
--- inherit.
function Handover:finish()
  if self.is_draining then
    cli.set_timeout_ms(CLEAR_MS)
    propose("delete", { key = self.key })
  end
end

return Handover
