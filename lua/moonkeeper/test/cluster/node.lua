-- The methods of one node of a test cluster. The object lasts as long as its cluster, also while
-- the node's process is down. Every method is public, and is declared in meta/test.lua.
--
-- The methods send requests to the driver (src/scenario). "node_call" invokes an RPC method of the
-- node, and "node_control" a method for tests.
local check = require "moonkeeper.test.check"
local core = require "moonkeeper.core"
local driver = require "moonkeeper.test.cluster.driver"
local expect = require "moonkeeper.test.expect"
local names = require "moonkeeper.util.names"
local users = require "moonkeeper.test.users"

local HTTP_TIMEOUT_MS = 10000

local try = driver.try
local usage_error = expect.usage_error

---@class test.Node The cluster maintains the fields, unless they name another module.
---@field id integer
---@field cluster test.Cluster
---@field apps table The options `scripts` and `config` with which the node was created or last reloaded.
---@field is_member boolean
---@field is_voter boolean
---@field power_lost_ms number? Time of the last crash of the whole host.
---@field broken table<string, true> The mocks that a fault has broken for this node (faults.lua).
---@field is_drained boolean? Whether the test, and not a fault, has drained the node (maintenance.lua).
local Node = { __name = "node" }
Node.__index = Node

function Node:__tostring()
  return "n" .. self.id
end

-- Sends a control request. Nil arguments are encoded as null because arrays cannot have holes.
local function control(node, method, ...)
  local params = core.array { ... }
  for i = 1, select("#", ...) do
    if params[i] == nil then
      params[i] = core.null
    end
  end
  return try("node_control", node.cluster.number, node.id, method, params)
end

-- Reads all fields atomically, unlike separate calls to the getters below.
function Node:state()
  return control(self, "state")
end

local function state_getter(field)
  return function(node)
    local current, err = node:state()
    if not current then
      return nil, err
    end
    return current[field]
  end
end

Node.role = state_getter "role"
Node.term = state_getter "term"
Node.commit_index = state_getter "commit_index"
Node.last_applied = state_getter "last_applied"
Node.last_index = state_getter "last_index"

function Node:alive()
  return try("node_process", self.cluster.number, self.id) ~= "down"
end

-- Unlike alive(), returns false while the node is paused.
function Node:is_running()
  return try("node_process", self.cluster.number, self.id) == "running"
end

-- Returns true during host_error, host_hang and dependency_down, optionally only for one mock.
function Node:is_broken(mock)
  if mock == nil then
    return next(self.broken) ~= nil
  end
  mock = self.cluster.mock_names[mock] or mock
  if not self.cluster.mocks[mock] then
    check.one_of("is_broken", "mock", tostring(mock), names.sorted_keys(self.cluster.mocks))
  end
  return self.broken[mock] or false
end

function Node:leader()
  local current, err = control(self, "state")
  if not current or not current.leader then
    return nil, err
  end
  return self.cluster.members[current.leader], err
end

-- Returns { term, kind, bytes } for a log entry, or nil if it does not exist.
function Node:log(index)
  local entry, err = control(self, "log", index)
  if not entry or entry == core.null then
    return nil, err
  end
  return entry, err
end

function Node:vote()
  return control(self, "vote")
end

-- Returns the values of script metrics, keyed by series.
function Node:metrics()
  local lines, err = control(self, "metrics")
  if not lines then
    return nil, err
  end
  local values = {}
  for line in lines:gmatch "[^\n]+" do
    local name, value = line:match "^([^#].*) (%S+)$"
    if name then
      values[name] = tonumber(value)
    end
  end
  return values
end

function Node:campaign()
  return control(self, "campaign")
end

-- Appends an entry, and returns its index, nil and its term.
function Node:submit(bytes)
  local position, err = control(self, "submit", bytes)
  if not position then
    return nil, err
  end
  local index, term = position[1], position[2]
  return index, nil, term
end

function Node:reload(opts)
  return self.cluster:reload(self.id, opts)
end

-- Runs Lua source on the node and returns its results, preserving nil values and error objects.
function Node:eval(source, ...)
  local results, err = control(self, "eval", source, ...)
  if not results then
    return nil, err
  end
  local count = #results
  for i = 1, count do
    if results[i] == core.null then
      results[i] = nil
    end
  end
  local failure = results[2]
  -- An error object arrives as a plain table, and is restored if it follows nil.
  local looks_like_error = type(failure) == "table" and failure.code and failure.message
  if results[1] == nil and looks_like_error then
    results[2] = core.error("rejected", failure.message)
    results[2].code = failure.code -- core.error() would refuse the code of a state machine.
    results[2].reason = failure.reason
  end
  return table.unpack(results, 1, count)
end

-- The simulator compares paths as text, so it accepts only the one spelling that mk.fs does.
local function is_normalized_path(path)
  if type(path) ~= "string" then
    return false
  end
  -- With a slash at each end, an invalid component appears as "//", "/./" or "/../".
  local between_slashes = path:gsub("^/?", "/") .. "/"
  return not between_slashes:find "/%.?%.?/"
end

-- Reads the file if `data` is nil, removes it if `data` is false, and otherwise writes it.
local function access_file(node, method, path, data)
  if not is_normalized_path(path) then
    usage_error(
      method
        .. ": path must be a string without empty, '.' or '..' components, got "
        .. tostring(path)
    )
  end
  return try("node_file", node.cluster.number, node.id, path, data)
end

function Node:read_file(path)
  return access_file(self, "read_file", path)
end

function Node:write_file(path, data)
  if type(data) ~= "string" and data ~= false then
    usage_error(
      "write_file: data must be a string, or false to remove the file, got " .. type(data)
    )
  end
  local _, err = access_file(self, "write_file", path, data)
  if err then
    return nil, err
  end
  return true
end

function Node:status()
  return try("node_call", self.cluster.number, self.id, "status", core.array {})
end

-- Runs a command that an app has registered with mk.command.
function Node:call(app, command, ...)
  local reply, err = try(
    "node_call",
    self.cluster.number,
    self.id,
    "app_call",
    { "n" .. self.id, app, command, core.array { ... }, driver.CALL_TIMEOUT_MS }
  )
  if not reply then
    return nil, err
  end
  if reply.error then
    return nil, core.error("rejected", reply.error)
  end
  return reply.result
end

-- Sends an HTTP request to the node and returns { status, headers, body }.
function Node:http(method, path, body, opts)
  opts = check.options("http", opts) or {}
  local fields = core.array {}
  for name, value in pairs(opts.headers or {}) do
    fields[#fields + 1] = name
    fields[#fields + 1] = tostring(value)
  end
  local token = ""
  if opts.user ~= nil then
    token = users.find_token(self.cluster, opts.user)
    fields[#fields + 1] = "authorization"
    fields[#fields + 1] = "Bearer " .. token
  end
  local reply, err = try(
    "node_http",
    self.cluster.number,
    self.id,
    method,
    path,
    body or "",
    fields,
    opts.timeout_ms or HTTP_TIMEOUT_MS,
    token
  )
  if not reply then
    return nil, err
  end
  return { status = reply[1], headers = driver.index_headers(reply[2]), body = reply[3] }
end

-- Sends a "propose" or a "query" to the state machine `name`.
local function call_machine(node, method, name, command, args, opts)
  if type(name) ~= "string" or type(command) ~= "string" then
    usage_error(("%s(machine, name, args, opts): machine and name must be strings"):format(method))
  end
  opts = check.options(method, opts) or {}
  local given = { timeout_ms = driver.CALL_TIMEOUT_MS }
  for key, value in pairs(opts) do
    given[key] = value
  end
  if args == nil then
    args = core.null
  end
  -- A state machine can reject with the code `invalid`, which try() would raise as a usage error.
  return core.request(
    "node_call",
    node.cluster.number,
    node.id,
    method,
    { name, command, args, given }
  )
end

function Node:propose(machine, cmd, args, opts)
  return call_machine(self, "propose", machine, cmd, args, opts)
end

function Node:query(machine, name, args, opts)
  return call_machine(self, "query", machine, name, args, opts)
end

return Node
