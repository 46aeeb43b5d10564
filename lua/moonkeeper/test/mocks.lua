-- Keeps track of the mock programs and servers of a test, and runs their functions.
local check = require "moonkeeper.test.check"
local core = require "moonkeeper.core"
local KINDS = require "moonkeeper.test.fault_kinds"
local names = require "moonkeeper.names"

local mocks = {}

local handlers = {}

-- Returns the entry of a mock in c.mocks, which is { kind, faults?, is_endless?, server? }. `faults` limits
-- what c:explore does to the mock, and outlasts a redefinition without that option.
function mocks.declare(c, name, kind, faults)
  local known = {}
  for _, fault in ipairs(faults and names.sorted_keys(KINDS) or {}) do
    if KINDS[fault].can_hit then
      table.insert(known, fault)
    end
  end
  for _, fault in pairs(faults or {}) do
    check.one_of(name, "fault of a mock", tostring(fault), known)
  end
  local mock = c.mocks[name] or { kind = kind }
  c.mocks[name], mock.faults = mock, faults or mock.faults
  return mock
end

-- Registers fn(node, input, number) and returns the ID by which the test driver refers to the function.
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

-- If a cluster is closed while a handler is waiting, the handler's remaining requests fail. Such errors
-- are ignored.
local function run_handler(id, number, node_id, input)
  local c = handlers[id].cluster
  local ok, err = pcall(handlers[id].fn, c:node(node_id), input, number)
  if not ok and not c.closed then
    error(err, 0)
  end
end

-- Runs each call to a mock as a task in the enclosing scope, so that an error fails the test. Does not
-- return.
function mocks.serve()
  while true do
    for _, call in ipairs(assert(core.request "mock_calls")) do
      if handlers[call[1]].is_inline then
        run_handler(table.unpack(call))
      else
        core.spawn_in_scope(run_handler, table.unpack(call))
      end
    end
  end
end

return mocks
