-- The LeaseKeepAlive method. The Go client renews all of its leases over one stream, so the
-- throughput of a stream must not depend on the time that a commit takes.
--
-- The stream's main task collects lease IDs in batches, and each batch has a task that renews them.
-- A batch starts when it is full or when the previous one has finished. Batches send their
-- responses in order. If a stream is idle, a batch of periodic renewals joins those of other
-- streams instead (etcd.renewal_groups).
--
-- `batches` lists the unfinished batches, oldest first. Without spare capacity (etcd.capacity), a
-- batch is already full at SMALL_BATCH_IDS.
local capacity = require "etcd.capacity"
local core = require "moonkeeper.core"
local messages = require "etcd.messages"
local mk = require "moonkeeper"
local renewal_groups = require "etcd.renewal_groups"

local keepalive = {}

local BATCH_IDS_MAX = 1024 -- the limit of the request renew_leases
local BATCHES_MAX = 16
local SMALL_BATCH_IDS = 32 -- A larger batch needs capacity in addition to the stream's capacity.
local LARGE_BATCH_UNITS = 40
local MAY_COMBINE <const> = true -- several leases may share a log entry
local FOR_RENEWAL <const> = true -- may use the capacity that is reserved for renewals

---@class etcd.Batch
---@field ids integer[]
---@field is_open boolean Whether IDs can still be added.
---@field is_grouped boolean Whether it joins a group.
---@field reply table? Result of its request to the node.
---@field err mk.Error? Error of that request.
---@field units integer Capacity that it holds.
---@field due mk.TaskEvent Set when the batch should start.
---@field done mk.TaskEvent Set when its responses have been sent.

-- Sends the responses for the first IDs, as many as the reply covers. Returns the remaining IDs. A
-- response omits TTL if its lease has expired.
local function respond(stream, ids, reply)
  local _ <close> = stream:lock()
  local header = messages.header(reply.index)
  for i, ttl_ms in ipairs(reply.ttls_ms) do
    stream.history:note_result(ids[i], ttl_ms)
    stream:write { header = header, ID = ids[i], TTL = ttl_ms // 1000 }
  end
  return table.move(ids, #reply.ttls_ms + 1, #ids, 1, {})
end

local function renew(ids)
  return core.request("renew_leases", ids)
end

-- The task of a batch. It renews the leases once the batch is due, responds after all earlier
-- batches have responded, and then makes the next batch due.
local function run_batch(stream, batches, batch)
  if batch.is_grouped then
    renewal_groups.join(stream.req.user, batch)
  else
    batch.due:wait()
  end
  batch.is_open = false
  if not batch.reply and not batch.err then
    batch.reply, batch.err = core.request("renew_leases", batch.ids, MAY_COMBINE)
  end
  while batches[1] ~= batch do
    batches[1].done:wait()
  end
  local ids = respond(stream, batch.ids, messages.check(batch.reply, batch.err))
  -- A reply ends before a renewal that has failed. If it fails again, its error ends the stream.
  while #ids > 0 do
    ids = respond(stream, ids, messages.check(renew(ids)))
  end
  stream.claim:add(-batch.units)
  table.remove(batches, 1)
  batch.done:set()
  if batches[1] then
    batches[1].due:set()
  end
end

local function add_batch(stream, batches, may_wait)
  local batch = {
    ids = {},
    is_open = true,
    is_grouped = may_wait and #batches == 0,
    units = 0,
    due = mk.task.event(),
    done = mk.task.event(),
  }
  table.insert(batches, batch)
  if #batches == 1 and not batch.is_grouped then
    batch.due:set()
  end
  mk.task.spawn(run_batch, stream, batches, batch)
  return batch
end

local function start_batch(batch)
  batch.is_open = false
  batch.due:set()
end

-- Adds a request to the open batch. Waits if the stream may not hold more requests, so that flow
-- control stops the client.
local function add_request(stream, batches, request)
  local id = request.ID or 0
  local may_wait = stream.history:note_request(id)
  local batch = batches[#batches]
  if not batch or not batch.is_open then
    batch = add_batch(stream, batches, may_wait)
  end
  table.insert(batch.ids, id)
  if batch.is_grouped and not may_wait then
    start_batch(batch)
  end
  if #batch.ids == BATCH_IDS_MAX then
    start_batch(batch)
    if #batches == BATCHES_MAX then
      batches[1].done:wait()
    end
  elseif #batch.ids == SMALL_BATCH_IDS then
    if capacity.has_room(stream.req.user, FOR_RENEWAL) then
      batch.units = LARGE_BATCH_UNITS
      stream.claim:add(batch.units)
    else
      start_batch(batch)
      batch.done:wait()
    end
  end
end

--- Answers the first request. Clients expect it to take effect before their later calls.
---@param stream etcd.Stream
function keepalive.open(stream)
  stream.history = renewal_groups.new_history()
  local request = stream.receive()
  if not request then
    return
  end
  local ids = { request.ID or 0 }
  respond(stream, ids, messages.check(renew(ids)))
end

--- Answers the remaining requests.
---@param stream etcd.Stream
function keepalive.serve(stream)
  stream.history = stream.history or renewal_groups.new_history()
  local batches = {}
  for request in stream.receive do
    add_request(stream, batches, request)
  end
end

return keepalive
