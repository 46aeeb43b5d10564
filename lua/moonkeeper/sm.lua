-- mk.sm: user-defined replicated state machines.
local core = require "moonkeeper.core"
local names = require "moonkeeper.names"
local options = require "moonkeeper.options"
local raft = require "moonkeeper.raft"

local sm = {}

local Machine = {}
Machine.__index = Machine
Machine.__name = "machine"

function Machine:propose(cmd, args, opts)
  if type(cmd) ~= "string" then error("propose(cmd, args, opts): cmd must be a string", 2) end
  names.check_options(opts, options.propose, 2)
  return raft.propose(self.name, cmd, args, opts)
end

function Machine:query(name, args, opts)
  if type(name) ~= "string" then error("query(name, args, opts): name must be a string", 2) end
  names.check_options(opts, options.query, 2)
  return raft.query(self.name, name, args, opts)
end

-- Installs a state machine on all nodes through the log. Loading is idempotent, so every node's
-- script can call this function.
function sm.load(file, opts)
  if type(file) ~= "string" then error("load(file, opts): file must be a string", 2) end
  names.check_options(opts, { timeout_ms = "number" }, 2)
  local source, err = core.read_relative_file(file)
  if not source then return nil, err end
  local loaded, load_err = core.request("load", source, opts or {})
  if not loaded then return nil, load_err end
  return setmetatable({ name = loaded.name, version = loaded.version }, Machine)
end

return sm
