-- A singleton that starts a program in reaction to the output of another.
local mk = require "moonkeeper"

local function on_output()
  mk.exec.run { "work" }
end

mk.singleton("s", function()
  mk.exec.run({ "server" }, { on_output = on_output })
end)
