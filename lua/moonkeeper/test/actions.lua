-- Delivers the points of script actions (src/sim/script_actions.h) to the test, and describes them.
--
-- Simulated time stands still until every task of the test waits. A task that a listener wakes can therefore
-- inject a fault at the exact point.
local core = require "moonkeeper.core"
local mocks = require "moonkeeper.test.mocks"
local task = require "moonkeeper.task"

local actions = {}

local listeners = {} -- a list of functions for each observed cluster

local function get_file(location)
  return (location:gsub(":%d+$", ""))
end

local stacks = {} -- cached results of list_lines

-- Returns the innermost line in each file on the stack of a call, from the inside out. If a library makes the
-- call, the last line is in the app.
function actions.list_lines(action)
  local stack = action.at .. "\t" .. action.callers
  if stacks[stack] then
    return stacks[stack]
  end
  local lines, is_seen = {}, {}
  for line in stack:gmatch "[^\t]+" do
    if not is_seen[get_file(line)] then
      table.insert(lines, line)
    end
    is_seen[get_file(line)] = true
  end
  stacks[stack] = lines
  return lines
end

-- Begins to record a cluster's actions. An action that began earlier has no points.
function actions.observe(c)
  if listeners[c] then
    return
  end
  listeners[c] = {}
  local pending = {} -- by number, metatables that give the later points the fields of the first
  local handler = mocks.register_inline(c, function(node, action, number)
    if action.kind then
      action.node, action.number = node.id, number
      if action.mock == "" then
        action.mock = nil
      end
      local lines = actions.list_lines(action)
      action.from = lines[2] and lines[#lines]
      pending[number] = { __index = action }
    elseif pending[number] then
      if action.error == "" then
        action.error = nil
      end
      if action.status == 0 then
        action.status = nil
      end
      setmetatable(action, pending[number])
    else
      return
    end
    if action.point == "after" then
      pending[number] = nil
    end
    action.time_ms = core.now_ms()
    for _, listener in ipairs(listeners[c]) do
      listener(action)
    end
  end)
  core.notify("cluster_observe_actions", c.number, handler)
end

--- Calls listener(action) at each point until the result is closed. The listener must not wait.
function actions.listen(c, listener)
  actions.observe(c)
  table.insert(listeners[c], listener)
  return setmetatable({}, {
    __close = function()
      for i, other in ipairs(listeners[c]) do
        if other == listener then
          return table.remove(listeners[c], i)
        end
      end
    end,
  })
end

-- ---- waiting for an action -----------------------------------------------------------------------

-- A file name also matches a path that ends with it, and a file without a line matches all of its lines.
local function is_at(location, wanted)
  if not wanted:find ":%d+$" then
    location = get_file(location)
  end
  return location == wanted or location:sub(-#wanted - 1) == "/" .. wanted
end

local function is_from(action, wanted)
  for i, line in ipairs(actions.list_lines(action)) do
    if i > 1 and is_at(line, wanted) then
      return true
    end
  end
  return false
end

local function matches(filter, action)
  -- A fault that is meant for a script's file must not be spent on the node's bookkeeping.
  if action.kind == "file" and action.app == "(manager)" and not filter.subject then
    return false
  end
  return action.point == (filter.point or "after")
    and (not filter.call or action.call == filter.call)
    and (not filter.kind or action.kind == filter.kind)
    and (not filter.at or is_at(action.at, filter.at))
    and (not filter.from or is_from(action, filter.from))
    and (not filter.subject or action.subject:find(filter.subject) ~= nil)
end

local Trigger = {}
Trigger.__index = Trigger

--- Returns a closable trigger, which counts the points that match a t.ActionFilter from now on.
function actions.trigger(c, filter)
  local self = setmetatable({ count = 0, reached = task.event() }, Trigger)
  self.subscription = actions.listen(c, function(action)
    if not matches(filter, action) then
      return
    end
    self.count = self.count + 1
    if self.count >= (filter.nth or 1) and not self.reached.is_set then
      self.action = action
      self.reached:set()
    end
  end)
  return self
end

--- Waits for the next match whose number is at least `nth`. Returns the action, or nil on timeout.
function Trigger:wait(timeout_ms)
  -- The simulation has continued since any earlier match, so a fault could no longer hit it.
  if self.action and self.action.time_ms ~= core.now_ms() then
    self.reached:clear()
  end
  if not self.reached:wait(timeout_ms) then
    return nil
  end
  self.reached:clear()
  return self.action
end

function Trigger:__close()
  local _ <close> = self.subscription
end

-- ---- descriptions --------------------------------------------------------------------------------

--- Returns true for the calls that moonkeeper makes continually, whatever the scripts do.
function actions.is_background(action)
  return action.is_blocking
    or action.call == "lease_keep"
    or action.app == "(manager)"
    or action.app == "eval"
end

local COORDINATION_KINDS = { read = true, write = true, message = true }

--- Returns true for the library's bookkeeping: the coordination in its own tasks, the steps of taking a lock,
--- whose result is a separate action, and the use of the node's own files.
function actions.is_internal(action)
  if action.kind == "file" then
    return action.subject:find "^%.mk%-"
  end
  return COORDINATION_KINDS[action.kind] and (action.is_library or action.entry:find "^lock[./]")
end

--- Returns a phrase such as "POST http://bank.example/pay" or "kv set order/1".
function actions.describe(action)
  local text = action.subject ~= "" and action.call .. " " .. action.subject or action.call
  if action.kind == "program" then
    return "`" .. text .. "`"
  end
  if action.kind == "message" then
    return "mk.cluster." .. text
  end
  local is_command = action.kind == "read" or action.kind == "write"
  if is_command and not action.call:find "%." then
    return "kv " .. text
  end
  return text
end

--- Returns a text such as "timeout" or "status 503" if the action has ended without success.
function actions.describe_failure(action)
  local status = action.status
  if not status or action.kind == "http" and status < 400 then
    return action.error
  end
  return status < 0 and "signal " .. -status or "status " .. status
end

local CALL_POINTS = {
  before = "before %s was sent",
  effect = "after %s took effect but before it returned",
  after = "after %s returned",
}
local POINTS = {
  program = { before = "before %s started", effect = "after %s started", after = "after %s exited" },
  read = {
    before = CALL_POINTS.before,
    effect = "before the result of %s was returned",
    after = CALL_POINTS.after,
  },
  acquire = { after = "after acquiring %s" },
  release = { after = "after releasing %s" },
}

--- Returns a phrase such as "after POST http://bank.example/pay returned".
function actions.describe_point(action)
  local is_lease = action.kind == "acquire" or action.kind == "release"
  local text = (POINTS[action.kind] or CALL_POINTS)[action.point]:format(
    is_lease and action.subject or actions.describe(action)
  )
  local failure = actions.describe_failure(action)
  return failure and ("%s `%s`"):format(text, failure) or text
end

--- Returns " (db.lua:40 from pay.lua:8)", or an empty string for an action without a location.
function actions.describe_location(action)
  return action.at ~= "" and " (" .. table.concat(actions.list_lines(action), " from ") .. ")" or ""
end

return actions
