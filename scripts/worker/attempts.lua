-- What the log has of a worker. Its attempts are counted there before they begin, so that one counts although
-- the leader dies of it. failures: attempts in a row that did not run well; losses: leaders in a row that
-- were lost while they tried.
local mk = require "moonkeeper"

local AGAIN_MS = 100 -- after a command that failed
local ASK_MS = 500 -- for an answer of the node that led before

-- This process of the node, whose scripts may be loaded anew.
local process = mk.saved or ("%x-%x"):format(mk.time.wall_ms(), math.random(1 << 31))
mk.on_reload(function() return process end)

local Attempts = {}
Attempts.__index = Attempts

local attempts = {}

-- Which command it is: another one deserves attempts of its own. (FNV-1a)
local function fingerprint(worker)
  local text, hash = mk.json.encode { worker.argv, worker.env or 0, worker.cwd or 0 }, 0xcbf29ce484222325
  for i = 1, #text do
    hash = (hash ~ text:byte(i)) * 0x100000001b3
    if i % 65536 == 0 then mk.task.checkpoint() end
  end
  return ("%016x"):format(hash)
end

local function count(value) return math.type(value) == "integer" and value >= 0 and value or 0 end

-- Have other nodes know which process this is.
function attempts.announce(prefix)
  attempts.topic = prefix .. ".process"
  mk.cluster.handle(attempts.topic, function() return process end)
end

-- Was this leader lost while the worker tried, and with it the end of that attempt? If its process answers,
-- it was only cut off for a moment.
local function was_lost(record)
  local was_trying = record.state == "running" and count(record.failures) > 0
  if not was_trying or record.process == process then return false end
  return mk.cluster.call(tostring(record.node), attempts.topic, nil, ASK_MS) ~= record.process
end

-- Of one worker, for one leadership.
function attempts.new(lead, prefix, worker)
  local self = setmetatable({ lead = lead, key = prefix .. "/workers/" .. worker.name,
    command = fingerprint(worker), failures = 0, losses = 0 }, Attempts)
  local record = self:fetch()
  if type(record) ~= "table" or record.command ~= self.command then return self end
  self.losses = count(record.losses)
  if record.node == mk.info().id then self.failures = count(record.failures) end
  if was_lost(record) then self.losses = self.losses + 1 end
  self.rests_until_ms = record.state == "given_up" and count(record.until_ms) or nil
  return self
end

-- The record, or nil.
function Attempts:fetch()
  while true do
    local record, err = mk.kv.get(self.key)
    if record ~= nil or type(err) ~= "table" then return record end
    self.lead:check()
    mk.task.sleep(AGAIN_MS)
  end
end

-- Put the state into the log, for those who look and for the next leader. Returns when it is there.
function Attempts:write(state, more)
  local record = { state = state, node = mk.info().id, process = process, token = self.lead.token,
    at_ms = mk.time.wall_ms(), command = self.command, failures = self.failures, losses = self.losses }
  for name, value in pairs(more or {}) do record[name] = value end
  while true do
    local done, err = mk.kv.set(self.key, record,
      { fence = self.lead.token, reserve = true, timeout_ms = 2000 })
    if done then return end
    self.lead:check()
    mk.log.debug("worker: trying again", { err = tostring(err) })
    mk.task.sleep(AGAIN_MS)
  end
end

function Attempts:begin()
  self.failures = self.failures + 1
  self:write "running"
end

function Attempts:went_well()
  self.failures, self.losses = 0, 0
end

-- It was ended as planned: that attempt does not count.
function Attempts:give_back()
  self.failures = math.max(0, self.failures - 1)
  self:write "stopped"
end

return attempts
