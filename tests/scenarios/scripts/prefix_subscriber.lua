-- Copies the keys under the setting `prefix` to seen/. The setting `place` says where it
-- subscribes.
local mk = require "moonkeeper"

local function subscribe(prefix)
  return mk.kv.subscribe("orders", prefix, function(changes)
    for _, change in ipairs(changes) do
      assert(mk.kv.set("seen/" .. change.key, true))
    end
  end)
end

mk.timer.after(0, function()
  mk.emit "my.start"
end)

local place = mk.config.get "place"
if place == "timer" then
  mk.timer.after(100, function()
    subscribe(mk.config.get "prefix")
  end)
  return
end
local subscription = subscribe(mk.config.get "prefix")
if place == "settings" then
  mk.config.on_change(function(settings)
    subscription:remove()
    subscription = subscribe(settings.prefix)
  end)
end
