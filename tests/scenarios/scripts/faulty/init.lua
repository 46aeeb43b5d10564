-- Keeps proposing the command in the setting `command`, if any, and ignores the failures.
local mk = require "moonkeeper"

local machine = assert(mk.machine.load "faulty.sm.lua")
local command = mk.config.get("command", false)

mk.command("crash", function()
  return machine:propose "crash"
end, { help = "Propose the faulty command" })
mk.timer.every(100, function()
  if command then
    machine:propose(command)
  end
end)
