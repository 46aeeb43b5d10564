-- Lets the periodic renewals of many streams share a command and a disk write.
--
-- The node sends such renewals at most once in GROUP_MS, in one *group* for each user. A renewal
-- that waits for its group is missing from the log if a stall begins in that time. A lease is
-- therefore granted with a *margin* of GROUP_MS beyond the TTL that its client is told, and only
-- the renewals of leases with that margin wait.
--
-- The task of a group's first batch sends the group. A batch that gets no result from it, for
-- example because that task was canceled, is renewed by itself.
local core = require "moonkeeper.core"

local GROUP_MS = 100
local PERIOD_MIN_MS = 400 -- A client that renews a lease more often may be waiting for each reply.
-- The product of these two must not exceed the limit of the request renew_leases.
local STREAM_LEASES_MAX = 16 -- A stream with more leases fills its own commands.
local GROUP_BATCHES_MAX = 64
local MAY_COMBINE <const> = true

local renewal_groups = { MARGIN_MS = GROUP_MS }

-- ---- which renewals may wait --------------------------------------------------------------------

--- Returns whether a TTL includes the margin. The etcd API itself has only whole seconds.
---@param ttl_ms integer
---@return boolean
function renewal_groups.has_margin(ttl_ms)
  return ttl_ms % 1000 == GROUP_MS
end

--- The leases with a margin that one stream has renewed.
---@class etcd.RenewalHistory
---@field requested_ms table<integer, integer> By lease ID, the time of the last renewal.
---@field count integer Number of leases that have been added to that table.
local History = {}
History.__index = History

---@return etcd.RenewalHistory
function renewal_groups.new_history()
  return setmetatable({ requested_ms = {}, count = 0 }, History)
end

--- Notes a request. Returns whether it may wait for a group.
---@param id integer
---@return boolean
function History:note_request(id)
  local previous_ms = self.requested_ms[id]
  if not previous_ms then
    return false
  end
  local now_ms = core.now_ms()
  self.requested_ms[id] = now_ms
  return now_ms - previous_ms >= PERIOD_MIN_MS
end

--- Notes the TTL that a renewal has returned.
---@param id integer
---@param ttl_ms integer
function History:note_result(id, ttl_ms)
  if not renewal_groups.has_margin(ttl_ms) then
    self.requested_ms[id] = nil
  elseif not self.requested_ms[id] then
    if self.count == STREAM_LEASES_MAX then
      self.requested_ms, self.count = {}, 0
    end
    self.requested_ms[id] = core.now_ms()
    self.count = self.count + 1
  end
end

-- ---- groups -------------------------------------------------------------------------------------

---@class etcd.RenewalGroup
---@field user string
---@field batches etcd.Batch[]
local Group = {}

---@type table<string, etcd.RenewalGroup>
local open_groups = {} -- by user, the group that further batches join
local sending_ms = math.mininteger -- time at which the latest groups were or will be sent

-- Returns the time until the next groups are sent. That is 0 if the node has sent none recently,
-- and always less than GROUP_MS.
local function schedule_sending()
  local now_ms = core.now_ms()
  if sending_ms < now_ms then
    sending_ms = math.max(sending_ms + GROUP_MS, now_ms)
  end
  return sending_ms - now_ms
end

---@param group etcd.RenewalGroup
local function stop_joining(group)
  if open_groups[group.user] == group then
    open_groups[group.user] = nil
  end
end

---@param group etcd.RenewalGroup
local function release(group)
  stop_joining(group)
  for _, batch in ipairs(group.batches) do
    batch.due:set()
  end
end

function Group:__close()
  core.call_atomic(release, self)
end

-- Renews the leases of all batches that have not started by themselves, and stores their results.
---@param group etcd.RenewalGroup
local function send(group)
  stop_joining(group)
  local batches = {}
  local ids = {}
  for _, batch in ipairs(group.batches) do
    if batch.is_open then
      batch.is_open = false
      batches[#batches + 1] = batch
      table.move(batch.ids, 1, #batch.ids, #ids + 1, ids)
    end
  end
  if #ids == 0 then
    return
  end
  local reply, err = core.request("renew_leases", ids, MAY_COMBINE)
  local last = 0
  for _, batch in ipairs(batches) do
    local first = last + 1
    last = last + #batch.ids
    if not reply then
      batch.err = err
    elseif last <= #reply.ttls_ms then
      batch.reply = { index = reply.index, ttls_ms = table.move(reply.ttls_ms, first, last, 1, {}) }
    end
  end
end

--- Adds a batch to a group, and waits until the group has finished or the batch is due. Afterward,
--- the batch has a `reply` or an `err` if the group has covered it.
---@param user string? nil for clients that need no token.
---@param batch etcd.Batch
function renewal_groups.join(user, batch)
  user = user or ""
  local joined = open_groups[user]
  if joined and #joined.batches < GROUP_BATCHES_MAX then
    table.insert(joined.batches, batch)
    batch.due:wait()
    return
  end
  local group <close> = setmetatable({ user = user, batches = { batch } }, Group)
  open_groups[user] = group
  batch.due:wait(schedule_sending())
  send(group)
end

return renewal_groups
