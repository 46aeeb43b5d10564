-- A lease is renewed for as long as its owner runs. That is the task that has granted it, unless
-- this task is a call of mk.task.map. The map then owns the lease, because a later call may rely on
-- its keys.
local core = require "moonkeeper.core"

local maps = setmetatable({}, { __mode = "k" }) -- by the task of a map, { task, calls }

local owners = {}

--- Declares that the current task is a map. The keys of `calls` are the tasks of its calls in
--- progress.
function owners.register_map(calls)
  maps[core.current()] = { task = core.current(), calls = calls }
end

--- Returns the owner of a lease that the current task grants.
function owners.find()
  local map = core.lookup_inherited(maps)
  if map and map.calls[core.current()] then
    return map.task
  end
  return core.current()
end

return owners
