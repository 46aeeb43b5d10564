-- Waiting for a process slot. Both the node and the app have a limit, so only an attempt to start
-- a process shows whether a slot is free. The callers of one app form a queue, and only the first
-- one tries.
local core = require "moonkeeper.core"
local task = require "moonkeeper.api.task"

local RETRY_MS = 20
local POLL_MS = 250 -- interval at which the other callers check whether they should give up

local slots = {}

-- Each waiting caller has a place, { at_front, has_left }. A place whose caller has left is dropped
-- when it reaches the front, so the first place always belongs to a caller that is waiting. The
-- queue is changed within core.call_atomic(), so that a task that is killed cannot leave it half
-- updated.
local queue = { first = 1, last = 0 }

local function join(place)
  queue.last = queue.last + 1
  queue[queue.last] = place
end

-- Gives up a place. Returns the place that is now first, or nil.
local function leave(place)
  place.has_left = true
  while queue[queue.first] and queue[queue.first].has_left do
    queue[queue.first] = nil
    queue.first = queue.first + 1
  end
  return queue[queue.first]
end

local Place = {}

function Place:__close()
  local first = core.call_atomic(leave, self)
  if first then
    first.at_front:set()
  end
end

local function is_busy(err)
  return err and err.code == "busy"
end

-- Returns the results of start(), which is repeated while it fails with `busy`. If the optional
-- should_wait() returns false in the meantime, returns nil and a `busy` error; no process has then
-- been started.
function slots.start(start, should_wait)
  if not queue[queue.first] then
    local process, err = start()
    if not is_busy(err) then
      return process, err
    end
  end
  local place <close> = setmetatable({ at_front = task.event() }, Place)
  core.call_atomic(join, place)
  while not should_wait or should_wait() do
    if queue[queue.first] == place then
      local process, err = start()
      if not is_busy(err) then
        return process, err
      end
      task.sleep(RETRY_MS)
    else
      place.at_front:wait(should_wait and POLL_MS)
    end
  end
  return nil, core.error("busy", "stopped waiting for a process slot")
end

return slots
