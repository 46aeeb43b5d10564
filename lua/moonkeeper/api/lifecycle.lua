-- Stops an app's processes and exclusive work when its generation ends, and implements
-- mk.on_remove.
local callback = require "moonkeeper.util.callback"
local core = require "moonkeeper.core"
local holder = require "moonkeeper.api.lease.holder"

---@alias lifecycle.Cause
---| "shutdown" The node is shutting down.
---| "reload" A new generation of the same script follows.
---| "replacement" Another script follows under the same name, so this one is removed.
---| "suspension" The node stops its apps until the next reload.
---| "removal" Nothing follows.

local lifecycle = {}

local after_removal -- the function that was passed to mk.on_remove
local stop_processes -- set by mk.exec, which requires this module

function lifecycle.on_remove(fn)
  if type(fn) ~= "function" then
    error("on_remove(fn): fn must be a function", 2)
  end
  if core.runs_as_user() then
    error(core.error("denied", "cannot call on_remove in an as_user route"), 0)
  end
  after_removal = fn
end

--- Sets the function that stops the processes that belong to the app, and waits for them.
function lifecycle.set_process_stopper(fn)
  stop_processes = fn
end

---@param cause lifecycle.Cause
core.on_end(function(cause)
  -- The app's processes keep running until the node exits, so that shutdown hooks can use them.
  if cause == "shutdown" then
    return holder.stop_all(core.error("shutdown", "the node is shutting down"))
  end
  -- The processes stop concurrently with the exclusive work.
  local stopping = core.spawn(stop_processes)
  local has_successor = cause == "reload" or cause == "replacement"
  holder.stop_all(core.error("canceled", "the app is being reloaded"), has_successor)
  core.wait_task(stopping)
  if after_removal and (cause == "removal" or cause == "replacement") then
    callback.call(after_removal)
  end
end)

return lifecycle
