-- Passes the keys under conf/ to the program `apply` in two ways. See explore/callbacks.lua.
local mk = require "moonkeeper"

local function apply(way, name, value)
  local result = assert(mk.exec.run({ "apply", way .. " " .. name, value }, { timeout_ms = 1000 }))
  assert(result.code == 0, "cannot apply")
end

mk.timer.every(1000, function()
  for change in mk.kv.watch("conf/", { initial = true }) do
    if change.type == "set" then
      apply("timer", change.key:sub(#"conf/" + 1), change.value)
    end
  end
end)

mk.kv.follow("conf/", function(name, value)
  if name then
    apply("follow", name, value)
  end
end)
