-- Runs the program "work" under `count` singletons with the given `options`. With `checks`, the key sick/NODE
-- makes a node unhealthy. With `ranks`, the key rank/NODE is its rank.
local mk = require "moonkeeper"

local function read(name) return mk.kv.get(name .. "/" .. mk.info().id, { read = "local" }) end

local opts = mk.config.get("options", {})
if mk.config.get("checks", false) then opts.check = function() return not read "sick" end end
if mk.config.get("ranks", false) then opts.rank = function() return (read "rank") end end

for i = 1, mk.config.get("count", 1) do
  local name = mk.config.get("stem", "s") .. i
  mk.singleton(name, function(held) mk.exec.spawn { "work", name, held.token } end, opts)
end
