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

-- Installs the machine's source, or what edit(source) returns.
function Machine:load(edit)
  local source = edit and edit(self.source) or self.source
  t.ok(
    self.cluster:wait_leader():eval(
      [[return require("moonkeeper.core").request("load", ..., {})]],
      (source:gsub('\n  name = "[%w.]+",', ('\n  name = "%s",'):format(NAME)))
    )
  )
end

-- Starts a single node with lua/moonkeeper/machines/FILE, optionally edited as in Machine:load.
-- Assign the result to a <close> variable.
return function(file, edit)
  local source = t.ok(core.request("read_source", "lua/moonkeeper/machines/" .. file))
  local self = setmetatable({ cluster = t.cluster { n = 1 }, source = source }, Machine)
  self.cluster:start()
  self:load(edit)
  return self
end
