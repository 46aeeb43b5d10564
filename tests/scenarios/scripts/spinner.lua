-- Uses the node in the way that the setting `way` selects. See overuse.lua.
local mk = require "moonkeeper"

local function spin() while true do end end -- luacheck: ignore 542

local WAYS = {
  spinning = function() mk.timer.every(mk.config.get "every_ms", spin) end,
  echoing = function()
    mk.on("commit", function(ev) mk.kv.set("echo", ev.index) end)
    mk.kv.set("echo", 0)
  end,
  writing = function() mk.timer.every(100, function() mk.task.spawn(mk.kv.set, "beat", 1) end) end,
  looping = function()
    while true do mk.kv.set("loop", 1) end
  end,
  ticking = function() mk.timer.every(3, function() end) end,
  holding = function()
    for i = 1, 100 do
      mk.singleton("work" .. i, function() end)
      mk.task.sleep(37)
    end
  end,
  following = function() mk.kv.follow("beat", function() end) end,
}

mk.timer.after(100, function()
  for way in mk.config.get("way"):gmatch "%a+" do mk.task.spawn(WAYS[way]) end
end)
