-- A queue ends with the exclusive work that has made its first call of `define`.
local t = require "moonkeeper.test"

t.requires "sim"

local function start(config)
  local c = t.cluster { n = 1 }
  c:start()
  t.ok(c:deploy("app", "tests/scenarios/scripts/late_queue.lua", { config = config, trial_ms = 0 }))
  c:run_for(3000)
  return c
end

for name, config in pairs {
  ["leader-only work"] = {},
  ["a lock"] = { has_lock = true },
} do
  t.it("a queue that has ended with " .. name .. " is an error", function()
    local c <close> = start(config)
    local problems = t.ok(c:node(1):status()).problems
    t.eq(#problems, 1)
    t.eq(problems[1].severity, "error")
    t.match(problems[1].cause, "the queue jobs has stopped.*late_queue.lua:5")
    t.match(problems[1].remedy, "main chunk")
  end, { seeds = 1 })
end

t.it("leader-only work may add kinds to a queue of the main chunk", function()
  local c <close> = start { has_queue = true }
  t.eq(t.ok(c:node(1):status()).problems, {})
  t.ok(c:propose("mk.jobs", "submit", { queue = "jobs", kind = "job" }))
end, { seeds = 1 })
