-- Delivers the points of script actions (src/sim/script_actions.h) to the test, and describes them.
--
-- An action passes up to three points: "before" its request leaves the node, when it takes
-- "effect", and "after" the script has received the result.
--
-- Simulated time does not advance until every task of the test waits. A task that a listener wakes
-- can therefore inject a fault at the exact point.
--
-- The field `at` of an action is the line that makes the call, such as "db.lua:40". If that line
-- was reached through other files, `from` is the line in the outermost one. `subject` is the key,
-- URL or other object of the call.
local core = require "moonkeeper.core"
local mocks = require "moonkeeper.test.mocks"
local task = require "moonkeeper.api.task"

local HTTP_ERROR_MIN = 400
local MANAGER_APP = "(manager)" -- the built-in app that runs the deployed apps of a node

---@class test.Action: t.Action One point of an action.
---@field number integer Identifies the action in its cluster.
---@field mock string? The key in c.mocks of the dependency that it calls.
---@field callers string The source lines on the stack outside `at`, separated by tabs.
---@field entry string The library file that the script has called, such as "api/lock.lua", or "".
---@field is_library boolean Whether one of the library's own tasks makes the call.
---@field is_blocking boolean Whether the call is a blocking query.
---@field is_stream boolean Whether the call uses a stream socket, which can be reset.
---@field timeout_ms integer Time after which a lost call fails, or 0 if the call cannot be lost.
---@field ttl_ms integer TTL that the call requests for a lease, or 0.
---@field has_fault boolean? Whether a fault has hit the call.

local actions = {}

local listeners = {} -- a list of functions for each observed cluster

local function get_file(location)
  return (location:gsub(":%d+$", ""))
end

local stacks = {} -- cached results of list_lines

-- Returns the innermost line in each file on the stack of a call, from the inside out. If a library
-- makes the call, the last line is in the app.
function actions.list_lines(action)
  local stack = action.at .. "\t" .. action.callers
  if stacks[stack] then
    return stacks[stack]
  end
  local lines = {}
  local is_seen = {}
  for line in stack:gmatch "[^\t]+" do
    if not is_seen[get_file(line)] then
      table.insert(lines, line)
    end
    is_seen[get_file(line)] = true
  end
  stacks[stack] = lines
  return lines
end

-- The driver reports an absent field as "" or 0. This function and the next one replace that by
-- nil.
local function complete_first_point(action, node, number)
  action.node = node.id
  action.number = number
  if action.mock == "" then
    action.mock = nil
  end
  local lines = actions.list_lines(action)
  if #lines > 1 then
    action.from = lines[#lines]
  end
end

-- After the first point, the driver reports only { point, error, status }. The other fields are
-- inherited.
local function complete_later_point(action, metatable)
  if action.error == "" then
    action.error = nil
  end
  if action.status == 0 then
    action.status = nil
  end
  setmetatable(action, metatable)
end

-- Begins to record a cluster's actions. An action that began earlier has no points.
function actions.observe(c)
  if listeners[c] then
    return
  end
  listeners[c] = {}
  local pending = {} -- by number, metatables that give the later points the fields of the first
  local handler = mocks.register_inline(c, function(node, action, number)
    -- The driver calls this function at every point. Only the first point of an action has a kind.
    if action.kind then
      complete_first_point(action, node, number)
      pending[number] = { __index = action }
    elseif pending[number] then
      complete_later_point(action, pending[number])
    else
      return -- The action began before the recording.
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

--- Makes the simulator apply a call_fault_kind (src/sim/script_actions.h) to an action at the point
--- "before".
function actions.set_fault(c, action, effect, delay_ms, status)
  action.has_fault = true
  core.notify("cluster_fault_call", c.number, action.number, effect, delay_ms, status)
end

-- ---- waiting for an action ----------------------------------------------------------------------

-- A file name also matches a path that ends with it, and a file without a line matches all of its
-- lines.
local function is_at(location, wanted)
  if not wanted:find ":%d+$" then
    location = get_file(location)
  end
  return location == wanted or location:sub(-#wanted - 1) == "/" .. wanted
end

-- Returns true if the call was reached through `wanted`. The first line is `at`, which does not
-- count.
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
  if action.kind == "file" and action.app == MANAGER_APP and not filter.subject then
    return false
  end
  if action.point ~= (filter.point or "after") then
    return false
  end
  if filter.call and action.call ~= filter.call then
    return false
  end
  if filter.kind and action.kind ~= filter.kind then
    return false
  end
  if filter.at and not is_at(action.at, filter.at) then
    return false
  end
  if filter.from and not is_from(action, filter.from) then
    return false
  end
  return not filter.subject or action.subject:find(filter.subject) ~= nil
end

---@class actions.Trigger
---@field count integer Number of points that have matched.
---@field action test.Action? The match that has set `reached`.
---@field reached table An event that is set while a match awaits a call of `wait`.
---@field subscription table The result of actions.listen.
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

-- Closes the subscription.
function Trigger:__close()
  local _ <close> = self.subscription
end

-- ---- descriptions -------------------------------------------------------------------------------

--- Returns true for the calls that moonkeeper makes continually, whatever the scripts do.
function actions.is_background(action)
  return action.is_blocking
    or action.call == "lease_keep"
    or action.app == MANAGER_APP
    or action.app == "eval"
end

local COORDINATION_KINDS = { read = true, write = true, message = true }

--- Returns true for the library's bookkeeping: the coordination in its own tasks, the steps of
--- taking a lock or a singleton, whose result is a separate action, and the use of the node's own
--- files.
function actions.is_internal(action)
  if action.kind == "file" then
    return action.subject:find "^%.mk%-"
  end
  if not COORDINATION_KINDS[action.kind] then
    return false
  end
  return action.is_library
    or action.entry:find "^api/lock[./]"
    or action.subject:find "^lock/singleton/"
end

--- Returns a phrase such as "POST http://bank.example/pay" or "kv set order/1".
function actions.describe(action)
  local text = action.call
  if action.subject ~= "" then
    text = text .. " " .. action.subject
  end
  if action.kind == "program" then
    return "`" .. text .. "`"
  end
  if action.kind == "message" then
    return "mk.cluster." .. text
  end
  local is_command = action.kind == "read" or action.kind == "write"
  local names_machine = action.call:find "%." -- Only the commands of kv lack the prefix "MACHINE.".
  if is_command and not names_machine then
    return "kv " .. text
  end
  return text
end

--- Returns a text such as "timeout" or "status 503" if the action ended without success.
function actions.describe_failure(action)
  local status = action.status
  if not status then
    return action.error
  end
  if action.kind == "http" and status < HTTP_ERROR_MIN then
    return action.error
  end
  if status < 0 then
    return "signal " .. -status
  end
  return "status " .. status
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
  local subject = is_lease and action.subject or actions.describe(action)
  local phrases = POINTS[action.kind] or CALL_POINTS
  local text = phrases[action.point]:format(subject)
  local failure = actions.describe_failure(action)
  if failure then
    return ("%s `%s`"):format(text, failure)
  end
  return text
end

--- Returns " (db.lua:40 from pay.lua:8)", or an empty string for an action without a location.
function actions.describe_location(action)
  if action.at == "" then
    return ""
  end
  return " (" .. table.concat(actions.list_lines(action), " from ") .. ")"
end

return actions
