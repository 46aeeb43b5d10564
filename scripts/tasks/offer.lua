-- Advertises this node's slots, labels and kinds in the key tasks/node/ID. A node that is draining or
-- shutting down offers no slots.
local mk = require "moonkeeper"
local record = require "tasks.record"
local tables = require "tasks.tables"

local RETRY_MS = 500
local LOOKAHEAD_PER_SLOT = 3 -- enough to keep a slot busy while the next assignments are committed
local me = mk.info().id

local Offer = { WITHDRAW_MS = 1000 }
Offer.__index = Offer

-- Returns the value that the key should have.
function Offer:value()
  local is_closed = self.is_withdrawn or mk.job.is_draining()
  return tables.with(self.configured, { slots = is_closed and 0 or nil })
end

local function is_published(self)
  return mk.msgpack.encode(self.view.offers[me] or false) == mk.msgpack.encode(record.offer(self:value()))
end

-- The key is also restored if it is overwritten, either manually or by a delayed write that was issued before
-- a restart.
local function publish_loop(self)
  while true do
    self.may_differ:wait()
    self.may_differ:clear()
    local is_due = self.view.is_synced and not self.is_withdrawn and not is_published(self)
    if is_due and not mk.kv.set(self.key, self:value(), { reserve = true }) then
      mk.task.sleep(RETRY_MS)
      self:check()
    end
  end
end

function Offer.new(settings, view)
  local node = settings.nodes[me] or {}
  local slots = node.slots or settings.slots
  local self = setmetatable({ view = view, key = view.node_prefix .. me, may_differ = mk.task.event(),
    configured = { slots = slots, lookahead = slots * LOOKAHEAD_PER_SLOT,
      labels = mk.array(node.labels or {}), kinds = mk.array(tables.sorted_keys(settings.kinds)) },
  }, Offer)
  self.own = record.offer(self.configured) -- what this node can run when it is available
  mk.task.spawn(publish_loop, self)
  return self
end

-- Publishes the offer in the background unless the key is up to date.
function Offer:check() self.may_differ:set() end

-- Offers no more slots until the node restarts. Takes at most WITHDRAW_MS.
function Offer:withdraw()
  self.is_withdrawn = true
  mk.kv.set(self.key, self:value(), { timeout_ms = Offer.WITHDRAW_MS, reserve = true })
end

return Offer
