-- Control loops and retry backoff for the app manager.
--
-- A control loop repeats a step that compares the actual state with the desired one. If a step
-- raises an error, the loop reports it as a health problem and continues.
local backoff = require "moonkeeper.util.backoff"
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"

local BACKOFF_MIN_MS = 1000
local BACKOFF_MAX_MS = 10000
local BACKOFF_RESET_MS = 30000

local loop = {
  RETRY_MS = 250, -- Delay after a failed request.
  BACKOFF_MAX_MS = BACKOFF_MAX_MS,
  STOP = {}, -- A step returns this value to end its loop.
}

-- Returns the result of step(), or nil and a description of the error that it has raised.
local function try_step(name, step)
  local ok, result = pcall(step)
  if not ok then
    return nil, ("cannot manage %s: %s"):format(name, tostring(result))
  end
  return result
end

--- Calls step() in a new task, and again after each change that the script host reports.
---@param name string Used in error reports.
---@param step fun(): integer|table|nil Returns the maximum delay in ms until the next call, or loop.STOP.
function loop.spawn(name, step)
  core.spawn_work(function()
    while true do
      -- The revision is read first, so that a change during the step ends the following wait at
      -- once.
      local revision = host.state().revision
      local delay_ms, failure = try_step(name, step)
      host.set_problem("app_manager_failed", name, failure)
      if failure then
        core.sleep(BACKOFF_MIN_MS)
      elseif delay_ms == loop.STOP then
        return
      else
        host.wait(revision, delay_ms and math.max(delay_ms, 1))
      end
    end
  end)
end

---@class loop.Backoff
---@field due_ms integer Time of the next attempt.
---@field attempts integer Number of attempts since the last reset.
---@field max_ms integer Longest delay.
local Backoff = {}
Backoff.__index = Backoff

--- Returns the time in ms until the next attempt is due.
function Backoff:remaining_ms()
  return math.max(0, self.due_ms - core.now_ms())
end

--- Schedules the next attempt and returns its delay in ms. The delay doubles with each attempt, and
--- is reset if the previous attempt was due more than BACKOFF_RESET_MS ago.
function Backoff:postpone()
  local now_ms = core.now_ms()
  if now_ms - self.due_ms > BACKOFF_RESET_MS then
    self.attempts = 0
  end
  self.attempts = self.attempts + 1
  local delay_ms = backoff.delay_ms(BACKOFF_MIN_MS, self.max_ms, self.attempts)
  self.due_ms = now_ms + delay_ms
  return delay_ms
end

--- Returns an exponential backoff whose first attempt is due immediately.
function loop.backoff(max_ms)
  return setmetatable({ due_ms = 0, attempts = 0, max_ms = max_ms or BACKOFF_MAX_MS }, Backoff)
end

return loop
