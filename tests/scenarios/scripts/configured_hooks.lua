-- Keeps a hook for each element of the setting `proxies`, without a restart of the app.
local mk = require "moonkeeper"

local function register(proxy)
  return mk.on("leader_elected", function()
    mk.emit("told." .. proxy.host)
  end, { name = proxy.name })
end

mk.config.reconcile("proxies", {
  start = register,
  update = function(_, proxy)
    register(proxy)
  end,
  stop = function(hook)
    hook:remove()
  end,
})
