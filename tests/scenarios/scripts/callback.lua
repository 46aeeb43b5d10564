-- Runs the code in the setting `use` with a function `fn` that fails or hangs until the command `repair`.
local mk = require "moonkeeper"
local returned = mk.config.get "returned" -- code of an error that fn returns instead of raising it
local repaired = mk.task.event()

local function fn()
  mk.emit "my.call"
  if mk.config.get "hangs" then repaired:wait() elseif mk.config.get "has_bug" then return returned.field end
  if not repaired.is_set and not returned then error { message = "broken" } end -- It has no line of its own.
  if not repaired.is_set then return nil, { code = returned, message = "broken" } end
end

local function idle() mk.task.sleep(math.huge) end

-- Uses fn as one action, once the first list has been applied.
local function reconcile(action)
  local actions = { start = function() end, stop = function() end }
  mk.config.reconcile("list", actions)
  actions[action] = fn
end

mk.command("repair", function() repaired:set() end, { help = "End the fault" })
local environment = { mk = mk, fn = fn, idle = idle, reconcile = reconcile, spawn = mk.task.spawn }
local use = assert(load(mk.config.get "use", "=use", "t", environment))
if mk.config.get "is_early" then use() else mk.timer.after(200, function() use() idle() end) end
