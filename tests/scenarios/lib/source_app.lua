-- Starts clusters whose app is given as text. Its lines appear in messages as "app:LINE".
local t = require "moonkeeper.test"

local source_app = {}

--- Returns a running cluster of n nodes, by default one, in which script errors are allowed.
---@param programs table<string, table|function>? The mocks of programs, by name.
function source_app.start(source, programs, n)
  local script = "tests/scenarios/scripts/source.lua"
  local c = t.cluster {
    n = n or 1,
    scripts = { { name = "app", script = script, config = { source = source } } },
  }
  c:allow_errors()
  for name, mock in pairs(programs or {}) do
    c:program(name, mock)
  end
  c:start()
  c:wait_leader()
  c:run_for(500)
  return c
end

--- Returns the values that the app has passed to its function note().
function source_app.list_notes(c)
  local notes = {}
  for i, event in ipairs(c:events { name = "my.note" }) do
    notes[i] = event.payload
  end
  return notes
end

--- Returns a problem of the first node, or nil.
function source_app.find_problem(c, code)
  for _, problem in ipairs(t.ok(c:node(1):status()).problems) do
    if problem.code == code then
      return problem
    end
  end
end

return source_app
