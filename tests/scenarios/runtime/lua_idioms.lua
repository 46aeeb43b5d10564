-- Features of standard Lua that libraries rely on, and the limits of the sandbox around them.
local t = require "moonkeeper.test"

t.requires "sim"

t.it("a finalizer is accepted and never runs", function()
  local has_run = false
  local class = {
    __gc = function()
      has_run = true
    end,
  }
  t.ok(getmetatable(setmetatable({}, class)).__gc)
  t.ok(debug.getmetatable(debug.setmetatable({}, class)).__gc)
  collectgarbage()
  collectgarbage()
  t.eq(has_run, false)
end)

t.it("a script can replace the environment of its functions", function()
  local fn, environment = load "return x", { x = 1 }
  t.eq((debug.getupvalue(fn, 1)), "_ENV")
  debug.upvaluejoin(fn, 1, function()
    return environment
  end, 1)
  t.eq(fn(), 1)
  debug.setupvalue(fn, 1, { x = 2 })
  t.eq(fn(), 2)
  local function find_self()
    return debug.getinfo(1).func
  end
  t.ok(find_self() == find_self)
end)

t.it("the debug library exposes no built-in function or protected metatable", function()
  local mk = require "moonkeeper"
  for _, fn in ipairs { load, mk.kv.get } do
    t.eq({ debug.getupvalue(fn, 1), debug.setupvalue(fn, 1, false) }, {})
    t.eq((pcall(debug.upvaluejoin, load "", 1, fn, 1)), false)
    t.eq((pcall(debug.upvaluejoin, fn, 1, load "", 1)), false)
  end
  -- The unrestricted load is one of the callers of a reader.
  t.ok(load(function()
    for level = 2, 4 do
      assert(not debug.getinfo(level).func)
    end
  end))
  local schedule = mk.cron.parse "@daily"
  t.eq(debug.getmetatable(schedule), nil)
  t.eq((pcall(debug.setmetatable, schedule, {})), false)
end)

t.it("io recognizes its files", function()
  t.eq({ require("io").type(io.stderr:write("a", 1, "\n")), io.type {} }, { "file" })
end)

t.it("bounded functions accept the standard arguments", function()
  t.eq(table.remove({ 1, 2 }, nil), 2)
  t.eq({ math.randomseed(1, 2) }, { 1, 2 })
  local endless = setmetatable({}, {
    __len = function()
      return 1 << 40
    end,
  })
  t.match(select(2, pcall(table.remove, endless, 1, "ignored")), "too many elements")
end)

t.it("next continues after a removed key", function()
  local map, seen = { 1, b = 3, a = 2, [{}] = 4, [true] = 4 }, {}
  for key, value in next, map do
    map[key], seen[#seen + 1] = nil, value
  end
  t.eq(seen, { 1, 2, 3, 4, 4 })
end)
