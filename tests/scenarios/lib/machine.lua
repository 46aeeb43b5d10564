-- Runs a built-in state machine under another name, so that only the test sends commands to it.
local core = require "moonkeeper.core"
local t = require "moonkeeper.test"

local NAME = "subject"

local Machine = {}
Machine.__index = Machine

function Machine:__close(err)
  self.cluster:__close(err)
end

function Machine:propose(command, args)
  return self.cluster:propose(NAME, command, args)
end

function Machine:query(name, args)
  return self.cluster:query(NAME, name, args)
end

-- Asserts that a command fails with the code and with a message that matches the pattern.
function Machine:rejects(code, pattern, command, args)
  local result, err = self:propose(command, args)
  t.err(code, result, err)
  t.match(err.message, pattern)
end

-- Starts a single node with lua/moonkeeper/machines/FILE. Assign the result to a <close> variable.
return function(file)
  local source = t.ok(core.request("read_source", "lua/moonkeeper/machines/" .. file))
  local c = t.cluster { n = 1 }
  c:start()
  t.ok(
    c:wait_leader():eval(
      [[return require("moonkeeper.core").request("load", ..., {})]],
      (source:gsub('\n  name = "[%w.]+",', ('\n  name = "%s",'):format(NAME)))
    )
  )
  return setmetatable({ cluster = c }, Machine)
end
