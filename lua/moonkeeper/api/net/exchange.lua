-- Tracks whose request a stream's next bytes may answer, so that mk.net does not pass the reply for
-- a canceled task to the next one. A task may send and receive through its children, as with
-- mk.task.with_timeout. The *requester* is therefore the closest task in the lineage of the last
-- sender that has not simply finished.
local core = require "moonkeeper.core"

---@class net.Exchange
---@field lineage mk.Task[] The task that has sent last, and its ancestors.
---@field is_unanswered boolean? True if no receive has succeeded since that send.
---@field has_stale_reply boolean? True if that send has followed an unanswered one of a canceled task.
local Exchange = {}
Exchange.__index = Exchange

---@return net.Exchange
function Exchange.new()
  return setmetatable({ lineage = {} }, Exchange)
end

---@return mk.Task?
function Exchange:find_requester()
  for _, task in ipairs(self.lineage) do
    if core.is_canceled(task) or not task:is_done() then
      return task
    end
  end
  return nil
end

---@return boolean
function Exchange:is_requester_canceled()
  local requester = self:find_requester()
  return requester ~= nil and core.is_canceled(requester)
end

--- Returns false for a task that only reads what others have requested, or what the peer pushes.
---@return boolean
function Exchange:is_in_requester()
  local requester = self:find_requester()
  return requester ~= nil and core.lookup_inherited { [requester] = true } ~= nil
end

function Exchange:note_send()
  if self.lineage[1] ~= core.current() then
    if self.is_unanswered and self:is_requester_canceled() then
      self.has_stale_reply = true
    end
    self.lineage = core.list_lineage()
  end
  self.is_unanswered = true
end

function Exchange:note_receive()
  self.is_unanswered = false
  self.has_stale_reply = false
end

return Exchange
