-- Warns of leader-only work that runs for a while after each restart, but keeps failing.
--
-- To failing_work.lua, such work recovers each time, and the node cannot tell whether it achieves
-- anything. The third failure is a warning, until the work has not failed on this node for ten
-- minutes.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"

local WARNING_FAILURES = 3
local QUIET_MS = 600000

---@class restart_loops.Loop
---@field failures integer
---@field failed_ms integer Time of the latest failure.
---@field version string See describe_version().

local restart_loops = {}

local loops = {} ---@type table<string, restart_loops.Loop> By "APP/NAME".

-- Returns a string that changes when the work's app is restarted or replaced.
local function describe_version(work)
  local app = host.app(work.app)
  return ("%s/%s"):format(app.generation, app.version)
end

--- Counts a failure of work that had stayed up. `work` is an element of host.leader_work().
function restart_loops.count(key, work, message)
  local loop = loops[key] or { failures = 0, version = describe_version(work) }
  loops[key] = loop
  loop.failures = loop.failures + 1
  loop.failed_ms = work.failed_ms
  if loop.failures >= WARNING_FAILURES then
    local cause = ("leader-only work %s has failed %d times: %s"):format(
      key,
      loop.failures,
      message
    )
    host.set_problem("restart_loop", key, cause)
  end
end

function restart_loops.forget(key)
  loops[key] = nil
  host.set_problem("restart_loop", key, nil)
end

--- Forgets the work that has become quiet, or has been replaced or removed. Returns true if any
--- remains.
---@param index_work fun(): table Returns the elements of host.leader_work() by key.
function restart_loops.update(index_work)
  if not next(loops) then
    return false
  end
  local all = index_work()
  for key, loop in pairs(loops) do
    local is_same_work = all[key] ~= nil and describe_version(all[key]) == loop.version
    if not is_same_work or core.now_ms() - loop.failed_ms >= QUIET_MS then
      restart_loops.forget(key)
    end
  end
  return next(loops) ~= nil
end

return restart_loops
