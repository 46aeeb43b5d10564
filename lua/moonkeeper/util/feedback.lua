-- Detects a subscription or `follow` whose function triggers itself, and reports it as app_busy.
--
-- An *echo* is a change of a key that the function has written while it handled that same key. One echo is
-- normal, as when a function stores its result in the key. A *loop* is a series of echoes of which each has
-- caused the next. It is reported once it has lasted for LOOP_MS, and is never slowed down.
local core = require "moonkeeper.core"

local LOOP_MS = 10000
local WRITES_MAX = 10000 -- Further writes are not traced until the function has caught up.

---@class feedback.Cause How a call has come to handle a key.
---@field echo_ms integer? Time at which it received the key, if that was an echo.
---@field since_ms integer? Start of the loop, which is the second of the consecutive echoes.

---@class feedback.Detector
---@field fn function The function whose line is reported.
---@field causes table<string, feedback.Cause> By key, for the latest call.
---@field writes { index: integer, causes: table }[] Queue of the writes that the function has yet to pass.
---@field first integer Position of the oldest write.
---@field last integer Position of the newest write.
local Detector = {}
Detector.__index = Detector

local feedback = {}

local NO_ECHO = {}
local detectors = setmetatable({}, { __mode = "k" }) -- by the task that makes the calls

--- Returns a detector for the calls that the current task makes of fn. Declare it with <close>.
function feedback.new(fn)
  local self = setmetatable({ fn = fn, causes = {}, writes = {}, first = 1, last = 0 }, Detector)
  detectors[core.current()] = self
  return self
end

function Detector:__close()
  detectors[core.current()] = nil
end

function Detector:begin_call()
  self.causes = {}
end

--- Notes a change that the next call handles. `index` is its log index, or nil.
function Detector:receive(key, index)
  local write = self.writes[self.first]
  while write and index and write.index < index do
    self.writes[self.first] = nil
    self.first = self.first + 1
    write = self.writes[self.first]
  end
  local previous = write and write.index == index and write.causes[key]
  if not previous then
    self.causes[key] = self.causes[key] or NO_ECHO
    return
  end
  local now_ms = core.now_ms()
  local since_ms = previous.since_ms or previous.echo_ms and now_ms
  self.causes[key] = { echo_ms = now_ms, since_ms = since_ms }
  if since_ms and now_ms - since_ms >= LOOP_MS then
    -- The warning must not end between two turns of a slow loop.
    core.health.report_loop(self.fn, math.max(LOOP_MS, 2 * (now_ms - previous.echo_ms)))
  end
end

local function note_write(self, causes, result, ...)
  local index = type(result) == "table" and result.index
  if index and self.last - self.first < WRITES_MAX then
    self.last = self.last + 1
    self.writes[self.last] = { index = index, causes = causes }
  end
  return result, ...
end

--- Sends a command to the key-value store, with the arguments and results of core.request(). If a detector
--- observes the current task, it learns the log index of the command.
function feedback.propose(...)
  local detector = next(detectors) and core.lookup_inherited(detectors)
  if not detector then
    return core.request(...)
  end
  return note_write(detector, detector.causes, core.request(...))
end

return feedback
