-- Task handlers for script_tasks.lua.
local mk = require "moonkeeper"

local handlers = {}

function handlers.sum(numbers)
  if type(numbers) ~= "table" then
    return nil, "expected a list of numbers"
  end
  local sum = 0
  for _, number in ipairs(numbers) do
    sum = sum + number
  end
  return sum
end

-- Returns the first 60,000 bytes of the argument.
function handlers.repeated(text)
  return text:sub(1, 60000)
end

-- Returns a string of args.bytes bytes inside args.depth tables.
function handlers.build(args)
  local result = ("x"):rep(args.bytes or 0)
  for _ = 1, args.depth or 0 do
    result = { result }
  end
  return result
end

function handlers.stubborn()
  return mk.exec.run { "stubborn" }
end

-- Fails while its child process is still running.
function handlers.hasty()
  mk.task.spawn(handlers.stubborn)
  mk.task.sleep(100)
  return nil, "oh"
end

function handlers.slot(_, run)
  return { slot = run.slot, id = run.id }
end

function handlers.submit()
  local queue = mk.queue "tasks"
  assert(queue:submit "work")
  assert(queue:submit("other", nil, { exclusive = false }))
end

return handlers
