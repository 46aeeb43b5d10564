-- Uses the node in the way that the setting `way` selects. See overuse.lua.
local mk = require "moonkeeper"

local function spin() while true do end end -- luacheck: ignore 542

function _G.poll(count)
  for _ = 1, count do mk.kv.get("missing", { read = "local" }) end
end

local WAYS = {
  spinning = function() mk.timer.every(mk.config.get "every_ms", spin) end,
  writing = function() mk.timer.every(100, function() mk.task.spawn(mk.kv.set, "beat", 1) end) end,
  polling = function() _G.poll(26000) end,
  batching = function()
    _G.poll(13000)
    mk.task.sleep(10000)
    _G.poll(13000)
  end,
  sampling = function()
    for i = 1, 100 do
      mk.on("my.tick" .. i, function() mk.kv.set("sample" .. i, 1) end)
      mk.timer.every(1000, function() mk.emit("my.tick" .. i) end)
      mk.task.sleep(10)
    end
  end,
}

mk.timer.after(100, function()
  for way in mk.config.get("way"):gmatch "%a+" do mk.task.spawn(WAYS[way]) end
end)
