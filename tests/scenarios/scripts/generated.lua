-- Runs a script of generated/swarm.lua, which cannot write its scripts to files.
local mk = require "moonkeeper"

assert(load(mk.config.get "source", "@script.lua"))()
