-- Runs the code in its configuration as the file a.lua.
local mk = require "moonkeeper"
assert(load("local mk = ... " .. mk.config.get("code"), "@a.lua"))(mk)
