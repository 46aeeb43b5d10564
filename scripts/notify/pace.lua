-- How often the receiver is asked, as the log has it: each leader goes on with the pauses of the one before.
-- An attempt stands there before it begins, so that it counts although the leader dies of it.
local mk = require "moonkeeper"

local AGAIN_MS = 100 -- after a command that failed
local LOST_MAX = 5 -- leaders that were lost while they told an event: it is given up

local Pace = {}
Pace.__index = Pace

local pace = {}

local function number(value, least, most)
  return math.type(value) == "integer" and math.max(least, math.min(value, most)) or least
end

-- For one leadership of this process.
function pace.new(lead, settings, key, process)
  local self = setmetatable({ lead = lead, settings = settings, key = key, process = process,
    pause_ms = settings.retry_ms, -- after the next failure
    until_ms = 0, -- ask nobody before that, by the clock of the cluster
    id = nil, lost = 0, -- the event that leaders were lost with, and how many
    is_trying = false }, Pace)
  local record = self:fetch()
  if type(record) ~= "table" then return self end
  self.pause_ms = number(record.pause_ms, settings.retry_ms, settings.retry_max_ms)
  self.id, self.lost = record.id, number(record.lost, 0, LOST_MAX)
  local was_lost = record.state == "trying" and record.process ~= process
  if was_lost then
    self.lost, self.pause_ms = self.lost + 1, math.min(self.pause_ms * 2, settings.retry_max_ms)
  end
  if was_lost or record.state == "waiting" then
    self.until_ms = number(record.until_ms, 0, mk.time.cluster_time_ms() + settings.give_up_ms)
  end
  return self
end

function Pace:fetch()
  while true do
    local record, err = mk.kv.get(self.key)
    if record ~= nil or type(err) ~= "table" then return record end
    self.lead:check()
    mk.task.sleep(AGAIN_MS)
  end
end

function Pace:write(state, wait_ms)
  local record = { state = state, id = self.id, lost = self.lost, pause_ms = self.pause_ms,
    until_ms = mk.time.cluster_time_ms() + wait_ms, process = self.process }
  while not mk.kv.set(self.key, record, { fence = self.lead.token, reserve = true, timeout_ms = 2000 }) do
    self.lead:check()
    mk.task.sleep(AGAIN_MS)
  end
end

-- An attempt to tell this event begins. False: too many leaders were lost with it.
function Pace:begin(id)
  if self.id ~= id then self.id, self.lost = id, 0 end
  if self.lost >= LOST_MAX then return false end
  self:write("trying", self.pause_ms)
  self.is_trying = true
  return true
end

-- It was accepted, or given up: the key goes with that. The next one is told at once.
function Pace:succeeded()
  self.is_trying, self.pause_ms, self.id, self.lost = false, self.settings.retry_ms, nil, 0
end

-- It was not. Returns how long to wait; after_ms: what the receiver asks for.
function Pace:failed(after_ms)
  self.is_trying, self.lost = false, 0
  local wait_ms = math.max(self.pause_ms, math.min(after_ms or 0, self.settings.give_up_ms))
  self.pause_ms = math.min(self.pause_ms * 2, self.settings.retry_max_ms)
  self:write("waiting", wait_ms)
  return wait_ms
end

-- The leadership is over. An attempt that this has ended does not count.
function Pace:close()
  if self.is_trying then self:write("stopped", 0) end
end

return pace
