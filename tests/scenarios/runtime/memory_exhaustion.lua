-- An app whose live data fills its heap is restarted. Other memory errors leave it running.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.requires "sim"

local SCRIPT = "tests/scenarios/scripts/leaker.lua"

local function allow_memory_errors(c)
  c:allow_errors "not enough memory"
  c:allow_errors "stack overflow" -- Lua's message if it cannot enlarge a stack
end

local function start(leak, way)
  local config = { leak = leak }
  local c = t.cluster {
    n = 1,
    limits = { script_memory_bytes = 4 << 20 },
    config = config,
    scripts = way == "local" and { SCRIPT } or nil,
  }
  allow_memory_errors(c)
  c:program("beat", { run_ms = 100 })
  c:start()
  if way ~= "local" then
    t.ok(c:deploy("leaker", SCRIPT, { config = config, trial_ms = 0 }))
  end
  return c
end

local function generation(c)
  return t.ok(c:node(1):status()).apps[1].generation
end

local function find_problem(c, code)
  c:run_for(50)
  for _, problem in ipairs(t.ok(c:node(1):status()).problems) do
    if problem.code == code or problem.severity == code then
      return problem
    end
  end
end

for _, way in ipairs { "local", "deployed" } do
  for _, leak in ipairs { "chunks", "caught", "array", "caught_array" } do
    t.it(("a %s app with the leak '%s' is restarted [slow]"):format(way, leak), function()
      local c <close> = start(leak, way)
      c:run_for(1000)
      c:run_until(function()
        t.eq(find_problem(c, "critical"), nil)
        return generation(c) == 2
      end, 20000)
      local beats = #c:programs()
      c:run_for(1000)
      t.gt(#c:programs(), beats)
      t.match(find_problem(c, "script_error").cause, "restarted because it exhausted its memory")
    end)
  end
end

t.it("an app is not restarted if the failed task held the memory", function()
  local c <close> = start "temporary"
  c:run_for(5000)
  t.gt(#c:events { name = "error" }, 1)
  t.eq(generation(c), 1)
end)

t.it("a request cannot restart an app that has room for its own data", function()
  local c <close> = start "none"
  t.eq(c:node(1):http("POST", "/keep", "15").status, 200)
  t.eq(c:node(1):http("POST", "/waste").status, 500)
  c:run_for(3000)
  t.eq(generation(c), 1)
end)

t.it("a request cannot restart an app by leaving no room for its work [slow]", function()
  local c <close> = start "scratch"
  for _, pause_ms in ipairs { 31000, 3000 } do
    t.eq(c:node(1):http("POST", "/hold").status, 200)
    c:run_for(pause_ms)
  end
  t.gt(#c:events { name = "error" }, 0)
  t.eq(generation(c), 1)
end)

t.it("a request cannot restart an app from on_output", function()
  local c <close> = start "none"
  c:program("talk", { stdout = "hello\n" })
  t.eq(c:node(1):http("POST", "/keep", "15").status, 200)
  t.eq(c:node(1):http("POST", "/output").status, 200)
  c:run_for(34000)
  t.gt(#c:events { name = "error" }, 0)
  t.eq(generation(c), 1)
end)

t.it("a request fails if the output that it captures does not fit [slow]", function()
  local c <close> = start "none"
  t.eq(c:node(1):http("POST", "/keep", "15").status, 200)
  local text = ("x"):rep(1 << 20)
  -- In the first case, the chunks fit, but not their concatenation.
  for _, stderr in ipairs { "", text } do
    c:program("dump", { run_ms = 10, stdout = text, stderr = stderr })
    for _ = 1, 3 do
      t.eq(c:node(1):http("POST", "/capture").status, 500)
      c:run_for(1000)
    end
  end
  t.match(c:events({ name = "error" })[1].message, "not enough memory")
  t.eq(generation(c), 1)
end)

t.it("overlapping requests postpone a restart only for a while [slow]", function()
  local c <close> = start "array"
  c:run_until(function()
    mk.task.spawn(function()
      c:node(1):http("POST", "/wait")
    end)
    c:run_for(1000)
    return generation(c) == 2
  end, 55000)
  c:run_for(4000)
end)

for _, work in ipairs { "timer", "singleton" } do
  t.it(("a leak in a %s that a request has started restarts the app"):format(work), function()
    local c <close> = start "none"
    t.eq(c:node(1):http("POST", "/start/" .. work).status, 200)
    c:run_until(function()
      return generation(c) == 2
    end, 20000)
  end)
end

t.it("an app that handles oversized allocations is not restarted", function()
  local c <close> = start "oversized"
  t.eq(c:node(1):http("POST", "/keep", "15").status, 200)
  c:run_for(3000)
  t.eq(generation(c), 1)
end)

t.it("refusals that are minutes apart do not add up to a restart [slow]", function()
  local c <close> = start "rare"
  t.eq(c:node(1):http("POST", "/keep", "20").status, 200)
  c:run_for(1300000)
  t.eq(generation(c), 1)
end, { timeout_ms = 1400000 })

t.it("the text of an error cannot restart an app", function()
  local c <close> = start "quoted"
  t.eq(c:node(1):http("POST", "/keep", "15").status, 200)
  c:run_for(10000)
  t.eq(generation(c), 1)
end)

t.it("a leak that follows the leadership causes few elections [slow]", function()
  local c <close> = t.cluster {
    limits = { script_memory_bytes = 4 << 20 },
    config = { leak = "sudden" },
    scripts = { SCRIPT },
  }
  allow_memory_errors(c)
  c:program("beat", { run_ms = 100 })
  c:start()
  local term = c:wait_leader():term()
  c:run_for(100000)
  t.le(c:wait_leader():term() - term, 6, "elections")
end, { timeout_ms = 200000, seeds = 1 })

t.it("a nearly full heap is a warning until the data is released", function()
  local c <close> = start "none"
  c:program "beat" -- The app is idle from now on.
  t.eq(c:node(1):http("POST", "/keep", "30").status, 200)
  c:run_for(10000)
  t.eq(t.ok(find_problem(c, "app_memory_low")).severity, "warning")
  c:node(1):http("POST", "/keep", "0")
  c:run_until(function()
    return not find_problem(c, "app_memory_low")
  end, 20000)
end)
