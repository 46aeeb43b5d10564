-- Detects a subscription or `follow` whose function triggers itself, and reports it as app_busy.
--
-- An *echo* is a change of a key that the function has written while it handled that same key. One
-- echo is normal, as when a function stores its result in the key. A *loop* is a series of echoes
-- of which each has caused the next. It is reported once it has lasted for LOOP_MS, and is never
-- slowed down. A call whose batch also has changes by others may be writing because of those, so it
-- neither proves nor ends a loop.
local core = require "moonkeeper.core"

local LOOP_MS = 10000
local WRITES_MAX = 10000 -- Further writes are not traced until the function has caught up.

---@class feedback.Cause The reason why a call handles a key.
---@field echo_ms integer? Time at which it received the key, if that was an echo.
---@field since_ms integer? Start of the loop, which is the second of the consecutive echoes.

---@class feedback.Call One call of the function, which handles a batch of changes.
---@field causes table<string, feedback.Cause> By key.
---@field has_news boolean? True if the batch has a change by another writer.

---@class feedback.Detector
---@field task mk.Task The task that makes the calls.
---@field fn function The function whose line is reported.
---@field call feedback.Call|false The latest call, unless its record has yet to be created.
---@field key string? The key of such a call.
---@field writes { index: integer, call: feedback.Call }[] Queue of the function's writes. A write is dropped
--- once a change with a higher log index has been received.
---@field first integer Position of the oldest write.
---@field last integer Position of the newest write.
local Detector = {}
Detector.__index = Detector

local feedback = {}

local NO_ECHO = {} -- the cause of a key whose change is not an echo
local detectors = setmetatable({}, { __mode = "k" }) -- by the task that makes the calls
-- By each task that a call has spawned, the call that was the latest when that task first wrote.
local calls = setmetatable({}, { __mode = "k" })

--- Returns a detector for the calls that the current task makes of fn. Declare it with <close>.
function feedback.new(fn)
  local self =
    setmetatable({ fn = fn, call = { causes = {} }, writes = {}, first = 1, last = 0 }, Detector)
  self.task = core.current()
  detectors[self.task] = self
  return self
end

function Detector:__close()
  detectors[self.task] = nil
end

--- Starts the record of the next call. Must precede receive() for the changes of that call.
function Detector:begin_call()
  self.call = { causes = {} }
end

--- Notes a change that the next call handles, and reports a loop if the change proves one. `index`
--- is the log index of the change, or nil.
function Detector:receive(key, index)
  local write = self.writes[self.first]
  while write and index and write.index < index do
    self.writes[self.first] = nil
    self.first = self.first + 1
    write = self.writes[self.first]
  end
  local is_own = write and write.index == index
  -- The change is an echo if the call that wrote it was handling the same key.
  local previous = is_own and write.call.causes[key]
  if not previous then
    self.call.causes[key] = self.call.causes[key] or NO_ECHO
    self.call.has_news = self.call.has_news or not is_own
    return
  end
  local now_ms = core.now_ms()
  local cause = { echo_ms = now_ms, since_ms = previous.since_ms }
  self.call.causes[key] = cause
  -- The echo may be a reaction to another writer, so it only passes on the start of an existing
  -- loop.
  if write.call.has_news then
    return
  end
  cause.since_ms = cause.since_ms or now_ms
  if now_ms - cause.since_ms >= LOOP_MS then
    -- The report lasts for at least two turns, so that it does not end between the turns of a slow
    -- loop.
    core.health.report_loop(self.fn, math.max(LOOP_MS, 2 * (now_ms - previous.echo_ms)))
  end
end

--- Combines begin_call() and receive() for a call that handles one change.
function Detector:begin_single_call(key, index)
  if self.first <= self.last then
    self:begin_call()
    self:receive(key, index)
  else -- The change cannot be an echo, and most calls never write, so the record can wait.
    self.call = false
    self.key = key
  end
end

-- Queues the write of a successful command. Returns the results of core.request() unchanged.
local function note_write(self, call, result, ...)
  local index = type(result) == "table" and result.index
  if index and self.last - self.first < WRITES_MAX then
    self.last = self.last + 1
    self.writes[self.last] = { index = index, call = call }
  end
  return result, ...
end

--- Sends a command to the key-value store, with the arguments and results of core.request(). If a
--- detector observes the current task, it learns the log index of the command.
function feedback.propose(...)
  local detector = next(detectors) and core.lookup_inherited(detectors)
  if not detector then
    return core.request(...)
  end
  detector.call = detector.call or { causes = { [detector.key] = NO_ECHO }, has_news = true }
  -- A task that a call has spawned can outlast it, and must not be taken for a later call.
  local current = core.current()
  if current ~= detector.task then
    calls[current] = calls[current] or detector.call
  end
  return note_write(detector, calls[current] or detector.call, core.request(...))
end

return feedback
