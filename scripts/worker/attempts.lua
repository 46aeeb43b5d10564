-- Replicated state of a worker. Each attempt is recorded before it starts, so that it counts even
-- if it crashes the leader. `failures` counts consecutive attempts that did not become healthy, and
-- `losses` counts consecutive leader failures during startup.
local mk = require "moonkeeper"

local RETRY_MS = 100
local PROBE_MS = 500 -- timeout for contacting the previous leader

-- Identifies this node process across script reloads.
local process = mk.saved or ("%x-%x"):format(mk.time.wall_ms(), math.random(1 << 31))
mk.on_reload(function() return process end)

local Attempts = {}
Attempts.__index = Attempts

local attempts = {}

-- Returns an FNV-1a hash of the command. Changing the command resets the counters.
local function fingerprint(worker)
  local text, hash = mk.json.encode { worker.argv, worker.env or 0, worker.cwd or 0 }, 0xcbf29ce484222325
  for i = 1, #text do
    hash = (hash ~ text:byte(i)) * 0x100000001b3
    if i % 65536 == 0 then mk.task.checkpoint() end
  end
  return ("%016x"):format(hash)
end

local function count(value) return math.type(value) == "integer" and value >= 0 and value or 0 end

-- Lets other nodes query this node's process identifier.
function attempts.announce(prefix)
  attempts.topic = prefix .. ".process"
  mk.cluster.handle(attempts.topic, function() return process end)
end

-- Returns true if the previous leader failed while the worker was starting. If the same process
-- still responds, it was only partitioned temporarily.
local function was_lost(record)
  local was_starting = record.state == "running" and count(record.failures) > 0
  if not was_starting or record.process == process then return false end
  return mk.cluster.call(tostring(record.node), attempts.topic, nil, PROBE_MS) ~= record.process
end

-- Loads the state of a worker at the start of a leadership.
function attempts.new(lead, prefix, worker)
  local self = setmetatable({ lead = lead, key = prefix .. "/workers/" .. worker.name,
    command = fingerprint(worker), failures = 0, losses = 0 }, Attempts)
  local record = self:fetch()
  if type(record) ~= "table" or record.command ~= self.command then return self end
  self.losses = count(record.losses)
  if record.node == mk.info().id then self.failures = count(record.failures) end
  if was_lost(record) then self.losses = self.losses + 1 end
  self.suspended_until_ms = record.state == "given_up" and count(record.until_ms) or nil
  return self
end

-- Returns the stored record or nil, retrying on errors.
function Attempts:fetch()
  while true do
    local record, err = mk.kv.get(self.key)
    if record ~= nil or type(err) ~= "table" then return record end
    self.lead:check()
    mk.task.sleep(RETRY_MS)
  end
end

-- Writes the state for operators and the next leader, retrying until it is committed.
function Attempts:write(state, extra)
  local record = { state = state, node = mk.info().id, process = process, token = self.lead.token,
    at_ms = mk.time.wall_ms(), command = self.command, failures = self.failures, losses = self.losses }
  for name, value in pairs(extra or {}) do record[name] = value end
  while true do
    local done, err = mk.kv.set(self.key, record,
      { fence = self.lead.token, reserve = true, timeout_ms = 2000 })
    if done then return end
    self.lead:check()
    mk.log.debug("worker: retrying after error", { err = tostring(err) })
    mk.task.sleep(RETRY_MS)
  end
end

function Attempts:begin()
  self.failures = self.failures + 1
  self:write "running"
end

function Attempts:mark_healthy()
  self.failures, self.losses = 0, 0
end

-- Refunds an attempt that was stopped gracefully.
function Attempts:refund()
  self.failures = math.max(0, self.failures - 1)
  self:write "stopped"
end

return attempts
