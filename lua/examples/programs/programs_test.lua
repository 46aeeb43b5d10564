-- Run in this directory: moonkeeper test programs_test.lua
local t = require "moonkeeper.test"

t.requires "sim"

local POLLER = { name = "poller", argv = { "poller" } }
local MAILER = { name = "mailer", argv = { "mailer" } }

local function deploy(c, programs)
  t.ok(c:deploy("programs", "programs.lua", { config = { programs = programs } }))
end

-- Returns a cluster that runs the poller. `behavior` has the options of c:program.
local function start(behavior)
  local c = t.cluster { heartbeat_ms = 300 }
  c:program("poller", behavior)
  c:program "mailer"
  c:start()
  deploy(c, { POLLER })
  return c
end

local function is_running(c, name)
  local runs = c:programs(name)
  return #runs > 0 and runs[#runs].ended_ms == nil
end

t.it("restarts a program that exits with code 0", function()
  local c <close> = start { run_ms = 30000 }
  c:allow_errors "poller exited with code 0"
  c:run_for(30000)
  t.eq(#c:programs "poller", 2)
end)

t.it("leaves a program alone when another is added or removed", function()
  local c <close> = start()
  deploy(c, { POLLER, MAILER })
  t.eq(is_running(c, "mailer"), true)
  deploy(c, { POLLER })
  t.eq(is_running(c, "mailer"), false)
  t.eq(#c:programs "poller", 1)
end)

t.it("runs exactly one copy after any faults", function()
  local c <close> = start()
  c:explore { for_ms = 2000, runs = 32 }
  c:run_until(function()
    return is_running(c, "poller")
  end, 60000, "the poller")
  c:check_no_overlap { program = "poller" }
end)
