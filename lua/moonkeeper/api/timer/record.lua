-- The record of a durable timer. The key mk.timer/APP/NAME holds the cluster time at which the last
-- successful call began. Until there is such a call, it holds the time of the timer's first start.
--
-- A request that fails is repeated by the timer's task. If it failed the work instead, the restart would
-- repeat a call that has succeeded.
local callback = require "moonkeeper.util.callback"
local core = require "moonkeeper.core"
local error_text = require "moonkeeper.util.error_text"
local kv = require "moonkeeper.api.kv"
local lease = require "moonkeeper.api.lease"

local RETRY_MS = 1000
local CLOCK_LEASE_MS = 3600000 -- The lease only has to exist, so a long TTL saves renewals.

---@class timer.Record
---@field key string
---@field fn function The timer's function, at whose line a failure is reported.
---@field holder mk.Holder The work of the timer.
---@field clock_lease lease.Lease? See preserve_cluster_time().
local Record = {}
Record.__index = Record

-- Returns the result of request() once it has succeeded.
local function repeat_request(self, request)
  local since_ms = core.now_ms()
  while true do
    local result, err = request()
    if not err then
      callback.clear()
      return result
    end
    local text = ("cannot update %s: %s"):format(self.key, error_text(err))
    callback.report(self.fn, text, since_ms)
    core.sleep(RETRY_MS)
  end
end

--- Stores the cluster time from which the next interval counts.
function Record:store(time_ms)
  repeat_request(self, function()
    -- `reserve` lets the write use the part of the quota that is set aside for bookkeeping.
    return kv.set(self.key, time_ms, { fence = self.holder, reserve = true })
  end)
end

--- Returns the time that has passed of the current interval. Creates the record if there is none.
function Record:open()
  local stored_ms = repeat_request(self, function()
    return kv.get(self.key)
  end)
  local now_ms = core.cluster_time_ms()
  if math.type(stored_ms) ~= "integer" then
    stored_ms = now_ms
    self:store(stored_ms)
  end
  return math.max(0, now_ms - stored_ms)
end

--- Keeps a restart of the whole cluster from setting cluster time back. An idle cluster saves that time only
--- while something is due to expire (src/node/apply/machine_timers.c), such as this lease.
function Record:preserve_cluster_time()
  self.clock_lease = repeat_request(self, function()
    return lease.grant(CLOCK_LEASE_MS)
  end)
end

function Record:__close()
  if self.clock_lease then
    self.clock_lease:__close()
  end
end

--- Returns the record of a timer with this name. Declare it with <close> in the timer's task.
---@return timer.Record
return function(name, fn, holder)
  local key = ("mk.timer/%s/%s"):format(core.info().app, name)
  return setmetatable({ key = key, fn = fn, holder = holder }, Record)
end
