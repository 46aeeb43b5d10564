-- A function that keeps failing is reported once.
local t = require "moonkeeper.test"
local notices = require "lib.notices"

t.requires "sim"

local function new_cluster(use, ...)
  local app = { script = "tests/scenarios/scripts/dependent.lua", config = { use = use } }
  local c = t.cluster { n = 1, scripts = { app, ... } }
  c:allow_errors()
  c:program("dependency", { run_ms = 10, code = 1 })
  return c
end

local function find_cause(c, code)
  for _, problem in ipairs(t.ok(c:node(1):status()).problems) do
    if problem.code == code then
      return problem.cause
    end
  end
end

for _, use in ipairs { "hook", "timer", "follow", "subscription" } do
  local mark = use == "hook" and "" or " [slow]"
  t.it("script_error shows only what hook_failing does not: " .. use .. mark, function()
    local c <close> = new_cluster(use)
    c:start()
    t.ok(c:propose("kv", "set", { key = "unrelated", value = true }))
    c:run_for(5000)
    t.match(find_cause(c, "script_error"), "has failed")
    c:run_for(15000)
    t.match(find_cause(c, "hook_failing"), "has failed")
    t.eq(find_cause(c, "script_error"), nil)
    c:run_for(30000)
    t.match(find_cause(c, "script_error"), "an unrelated error")
  end)
end

t.it("a subscription that keeps raising an error is one problem and one incident [slow]", function()
  local notify = { script = "bundled:notify", config = { url = notices.URL } }
  local c <close> = new_cluster("subscription", notify)
  c:http_server(notices.URL)
  c:start()
  for second = 1, 90 do
    c:run_for(1000)
    local codes = {}
    for _, problem in ipairs(t.ok(c:node(1):status()).problems) do
      if not problem.cause:find "an unrelated error" then
        table.insert(codes, problem.code)
      end
    end
    t.le(#codes, 1, table.concat(codes, " "))
    if second >= 15 then
      t.eq(codes, { "hook_failing" })
    end
  end
  t.eq(#notices.received(c), 1)
end, { timeout_ms = 120000 })
