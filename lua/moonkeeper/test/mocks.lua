-- Keeps track of the mock programs and servers of a test, and runs their functions.
--
-- A mock is a simulated dependency of the scripts. The driver (src/scenario) reports each call to a
-- mock as { handler ID, number of the call, node ID, input }.
local check = require "moonkeeper.test.check"
local core = require "moonkeeper.core"
local KINDS = require "moonkeeper.test.fault_kinds"
local names = require "moonkeeper.util.names"

local mocks = {}

---@class test.Mock
---@field kind "program"|"http"|"socket"|"file"
---@field faults string[]? The only faults that c:explore may aim at the mock.
---@field is_endless boolean? Whether the program runs until it is stopped.
---@field server servers.Server? The TCP server at the mock's address.

local handlers = {} -- { cluster, fn, is_inline } by ID

-- Validates the option `faults` of a mock. The faults of dependencies are the kinds that have
-- can_hit.
local function check_faults(name, faults)
  local known = {}
  for _, fault in ipairs(names.sorted_keys(KINDS)) do
    if KINDS[fault].can_hit then
      table.insert(known, fault)
    end
  end
  for _, fault in pairs(faults) do
    check.one_of(name, "fault of a mock", tostring(fault), known)
  end
end

--- Adds a mock to c.mocks. If the test redefines a mock without the option `faults`, the earlier
--- list stays.
---@return test.Mock
function mocks.declare(c, name, kind, faults)
  local mock = c.mocks[name] or { kind = kind }
  if faults then
    check_faults(name, faults)
    mock.faults = faults
  end
  c.mocks[name] = mock
  return mock
end

--- Declares an HTTP server, to which the test can refer by either form of its URL.
function mocks.declare_http(c, url, normalized_url, faults)
  c.mock_names[url] = normalized_url
  mocks.declare(c, normalized_url, "http", faults)
end

--- Declares the address of a TCP server, a UDP server or both.
function mocks.declare_socket(c, address, tcp_server, faults)
  local mock = mocks.declare(c, address, "socket", faults)
  mock.server = tcp_server
end

function mocks.set_endless(c, name, is_endless)
  c.mocks[name].is_endless = is_endless
end

function mocks.is_program(c, name)
  local mock = c.mocks[name]
  return mock ~= nil and mock.kind == "program"
end

-- Registers fn(node, input, number) and returns the ID by which the test driver refers to the
-- function.
function mocks.register(c, fn)
  handlers[#handlers + 1] = { cluster = c, fn = fn }
  return #handlers
end

-- Like register, for a function that never waits and therefore needs no task.
function mocks.register_inline(c, fn)
  local id = mocks.register(c, fn)
  handlers[id].is_inline = true
  return id
end

-- If a cluster is closed while a handler is waiting, the handler's remaining requests fail. Such
-- errors are ignored.
local function run_handler(id, number, node_id, input)
  local c = handlers[id].cluster
  local ok, err = pcall(handlers[id].fn, c:node(node_id), input, number)
  if not ok and not c.closed then
    error(err, 0)
  end
end

-- Runs each call to a mock as a task in the enclosing scope, so that an error fails the test. Does
-- not return.
function mocks.serve()
  while true do
    for _, call in ipairs(assert(core.request "mock_calls")) do
      local handler_id = call[1]
      if handlers[handler_id].is_inline then
        run_handler(table.unpack(call))
      else
        core.spawn_fixture(run_handler, table.unpack(call))
      end
    end
  end
end

return mocks
