-- Runs the functions that a test passes to c:program and c:http_server.
local core = require "moonkeeper.core"

local mocks = {}

local handlers = {}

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
  if not ok and not c.closed then error(err, 0) end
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
