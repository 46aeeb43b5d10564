-- Unit tests of built-in modules whose rules are difficult to reach through a cluster.
local mk = require "moonkeeper"

local fakes = {}

-- Calls fn(...) like the main chunk of an app, whose tasks need not end. Returns its results.
function fakes.start(fn, ...)
  local has_returned, results = mk.task.event(), nil
  mk.task.spawn_daemon(function(...)
    results = table.pack(pcall(fn, ...))
    has_returned:set()
  end, ...)
  has_returned:wait()
  if not results[1] then
    error(results[2], 0)
  end
  return table.unpack(results, 2, results.n)
end

-- Loads a module, and any dependencies that the test runner has not loaded, with replacements for
-- other modules. Each test runs in its own process, so the result affects no other test.
function fakes.require(name, replacements)
  local originals = {}
  for replaced, fake in pairs(replacements) do
    originals[replaced], package.loaded[replaced] = package.loaded[replaced], fake
  end
  package.loaded[name] = nil
  local module = fakes.start(require, name)
  for replaced, original in pairs(originals) do
    package.loaded[replaced] = original
  end
  return module
end

-- Returns a table with the given members that takes all others from a module.
function fakes.extend(name, members)
  return setmetatable(members, { __index = require(name) })
end

-- Makes pairs() run backward. A test visits keys in order, which would hide a missing sort.
function fakes.reverse_pairs()
  local ordered_pairs = pairs
  function _G.pairs(map)
    local keys = {}
    for key in ordered_pairs(map) do
      keys[#keys + 1] = key
    end
    return function()
      local key = table.remove(keys)
      while key ~= nil and map[key] == nil do
        key = table.remove(keys)
      end
      if key ~= nil then
        return key, map[key]
      end
    end
  end
end

return fakes
