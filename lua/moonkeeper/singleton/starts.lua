-- Delays work that takes its nodes down, as it does if it exhausts their memory.
--
-- Before the work begins, the holder writes the key start=TOKEN. The same node process deletes it
-- when the attempt is over, so a pause or a partition does not count. All keys are deleted once an
-- attempt has lasted for stability.LONG_MS, or has stayed up and then ended without harm to its
-- node. The keys that remain are the consecutive starts that have ended with the loss of a node:
--
--   process       ID of the node process
--   app_version   version of the app that has created the singleton; another version starts afresh
--   due_ms        cluster time before which the work must not start again if the node is lost
--
-- The singleton's field `lasting_token` is the token up to which all keys can be deleted.
--
-- An attempt is one tenure of a holder.
local backoff = require "moonkeeper.util.backoff"
local core = require "moonkeeper.core"
local job = require "moonkeeper.work.job"
local keys = require "moonkeeper.singleton.keys"
local kv = require "moonkeeper.api.kv"
local orders = require "moonkeeper.singleton.orders"
local stability = require "moonkeeper.work.stability"
local stored = require "moonkeeper.util.stored"
local task = require "moonkeeper.api.task"

local LOSSES_MIN = 4 -- consecutive losses from which the start is delayed
local DELAY_MIN_MS = 8000
local DELAY_MAX_MS = 600000
local DOUBLINGS_PER_LOSS = 2 -- Each further loss quadruples the delay.
local KEYS_MAX = 9 -- enough to reach the longest delay
local WRITE_MS = 1000

local starts = {}

local function suffix_of(token)
  return "start=" .. token
end

-- Returns the start records of this version since the operator's last reset or order, oldest first.
local function list_losses(self)
  local losses = {}
  local since = math.max(self.reset_version, orders.get(self.name).version)
  for _, token in ipairs(keys.list_starts(self.name)) do
    local record = stored.table((keys.get(self.name, suffix_of(token))))
    if token > since and record.app_version == self.app_version then
      losses[#losses + 1] = record
    end
  end
  return losses
end

--- Returns the reason why the vacant singleton must not start yet, or nil.
function starts.find_delay(self)
  if self.current or keys.get(self.name, "holder") then
    return nil
  end
  local losses = list_losses(self)
  if #losses < LOSSES_MIN then
    return nil
  end
  if core.cluster_time_ms() >= stored.count(losses[#losses].due_ms) then
    return nil
  end
  return ("it is delayed, because %d nodes in a row have failed while it was starting"):format(
    #losses
  )
end

--- Records the start of an attempt in the task of that attempt. A failed write does not prevent the
--- start.
function starts.record(self, held)
  local losses = #list_losses(self) + 1 -- if this node is lost too
  -- The limit is 8 s after the fourth loss, then 32, 128 and 512 s, and from then on 600 s.
  local doublings = DOUBLINGS_PER_LOSS * (losses - LOSSES_MIN)
  local limit_ms = backoff.delay_ms(DELAY_MIN_MS, DELAY_MAX_MS, doublings + 1)
  -- The random part separates the culprit from other work that has been lost with the same nodes.
  local due_ms = core.cluster_time_ms() + math.random(limit_ms // 2, limit_ms)
  kv.set(
    keys.path(self.name, suffix_of(held.token)),
    { process = job.process_id(), app_version = self.app_version, due_ms = due_ms },
    { reserve = true, timeout_ms = WRITE_MS, fence = false }
  )
  core.spawn(function()
    task.sleep(stability.LONG_MS)
    self.lasting_token = held.token
    self.changed:set()
  end)
end

--- Withdraws the record of a finished attempt, without waiting. The node may be about to exit.
--- Without a quorum, apps.manager.revocations deletes the key later, together with the lease.
function starts.withdraw(self, held)
  -- The attempt has lasted, and sweep() has deleted its key already.
  if self.lasting_token == held.token and not keys.get(self.name, suffix_of(held.token)) then
    return
  end
  -- The work has stayed up and has not harmed its node, so the earlier losses no longer count
  -- either.
  if self.stable_token == held.token then
    self.lasting_token = held.token
  end
  local key = keys.path(self.name, suffix_of(held.token))
  held.lease:set_start_key(key)
  core.notify("propose", "kv", "delete", { key = key }, {})
end

-- Returns the token of the oldest key that can be deleted, or nil.
local function find_obsolete(self)
  local tokens = keys.list_starts(self.name)
  local _, holder_token = keys.get(self.name, "holder")
  for _, token in ipairs(tokens) do
    local record = stored.table((keys.get(self.name, suffix_of(token))))
    -- This process has written the key and has outlived the attempt, so no node was lost.
    local has_survived = token ~= holder_token and record.process == job.process_id()
    if has_survived or token <= (self.lasting_token or 0) or #tokens > KEYS_MAX then
      return token
    end
  end
end

--- Runs forever, and deletes the keys that do not stand for a loss.
function starts.sweep(self)
  while true do
    local token
    self.changed:wait_until(function()
      token = find_obsolete(self)
      return token
    end)
    local suffix = suffix_of(token)
    kv.delete(keys.path(self.name, suffix), { timeout_ms = WRITE_MS })
    -- Until the view has the deletion, find_obsolete() would return the same key again.
    self.changed:wait_until(function()
      return not keys.get(self.name, suffix)
    end, WRITE_MS)
  end
end

return starts
