-- Requests of `moonkeeper apps restart`. The control loop of the app carries them out, so that a
-- restart cannot overlap with a rollout or a recovery.
--
-- A *fresh* restart does not pass the saved state (mk.saved) of the running app to its successor.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local task = require "moonkeeper.api.task"

local restarts = {}

local pending = {} -- { is_fresh, done, failure } by app name

-- Waits for the end of the app's main chunk, and returns its error, or nil. A load succeeds after a
-- few seconds even if that chunk is still running, so the chunk can fail afterward.
local function await_main_chunk(name)
  while true do
    local revision = host.state().revision
    local app = host.app(name)
    if not app then
      return "it has been removed"
    end
    if app.state == "failed" then
      return "it has failed after the switch: " .. app.failure
    end
    if app.main_ended then
      return nil
    end
    host.wait(revision)
  end
end

--- Waits for a restart. Returns { error }, in which `error` is nil after a success, or nil and an
--- error.
function restarts.request(name, is_fresh)
  if pending[name] then
    return nil, core.error("conflict", "the app is already being restarted")
  end
  local request = { is_fresh = is_fresh, done = task.event() }
  -- Some main chunks run for as long as their app, so the new one is awaited only if the old one
  -- has ended.
  local is_finite = host.app(name).main_ended
  pending[name] = request
  local _ <close> = setmetatable({}, {
    __close = function()
      pending[name] = nil
    end,
  })
  host.notify()
  request.done:wait()
  if request.failure or not is_finite then
    return { error = request.failure }
  end
  return { error = await_main_chunk(name) }
end

--- Carries out the pending request for an app, if there is one.
---@param restart fun(is_fresh: boolean): boolean, string? Has the results of host.load().
function restarts.serve(name, restart)
  local request = pending[name]
  if not request or request.done.is_set then
    return
  end
  local is_loaded, failure = restart(request.is_fresh)
  if not is_loaded and not failure then
    return -- The host is busy, and will wake the loop again.
  end
  request.failure = failure
  request.done:set()
end

return restarts
