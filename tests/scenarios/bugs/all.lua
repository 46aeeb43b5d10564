-- Scripts that each contain one classic bug, which the setting is_corrected removes. Every test passes
-- without faults. tests/scenarios/explore.py checks that c:explore fails exactly the "buggy" ones.
local t = require "moonkeeper.test"
local mk = require "moonkeeper"

local SCRIPTS = "tests/scenarios/bugs/scripts/"
local ORDERS = { "order/1", "order/2", "order/3", "order/4" }

local function set(c, key, value)
  repeat until c:propose("kv", "set", { key = key, value = value }, { id = key .. tostring(value) })
end

local function list(c, prefix) return t.ok(c:query("kv", "list", { prefix = prefix })).items end

local function arguments(run) return run.arguments end

local function explore_with_orders(c)
  local client = mk.task.spawn(function()
    for _, key in ipairs(ORDERS) do
      set(c, key, true)
      c:run_for(7000)
    end
  end)
  c:explore { for_ms = 40000 }
  client:join()
  c:run_for(30000)
end

local function check_shipments(c)
  c:program("ship", { run_ms = 200 })
  c:start()
  explore_with_orders(c)
  c:check_at_least_once { program = "ship", key = arguments, keys = ORDERS,
    where = function(run) return run.code == 0 end }
end

-- Returns a test in which a program must not run twice with the same arguments.
local function check_unique(program)
  return function(c)
    c:program(program, { run_ms = 50 })
    c:start()
    c:explore { for_ms = 60000 }
    c:check_at_most_once { program = program }
  end
end

local tests = {
  early_record = check_shipments,
  faulty_recovery = check_shipments,
  watch_gap = check_shipments,
  lost_update = check_unique "label",
  failed_read = check_unique "mkfs",
  stale_cache = check_unique "invoice",
  wall_clock = check_unique "report",
}

function tests.late_record(c)
  local is_known, payments = {}, {}
  c:http_server("http://bank.example/", function(_, request)
    local key = request.headers["idempotency-key"]
    if key and is_known[key] then return end
    is_known[key or ""], payments[request.body] = true, (payments[request.body] or 0) + 1
  end)
  c:start()
  explore_with_orders(c)
  for _, order in ipairs(ORDERS) do t.eq(payments[order], 1, "payments for " .. order) end
end

function tests.timeout_as_failure(c)
  c:http_server("http://air.example/", {})
  c:http_server("http://rail.example/", {})
  c:start()
  explore_with_orders(c)
  c:check_at_most_once { url = "http://", key = function(request) return request.body end }
end

function tests.blind_retry(c)
  c:start()
  c:explore { for_ms = 60000 }
  local is_seen = {}
  for _, item in ipairs(list(c, "job/")) do
    t.eq(is_seen[item.value], nil, "a job was enqueued twice")
    is_seen[item.value] = true
  end
end

function tests.stale_holder(c)
  local version, fence = 0, 0
  c:http_server("http://store.example/", function(_, request)
    local token = tonumber(request.headers.fence) or fence
    if token < fence then return { status = 409 } end
    t.gt(tonumber(request.body), version, "the published version")
    version, fence = tonumber(request.body), token
  end)
  c:start()
  c:explore { for_ms = 60000 }
end

function tests.election_hook(c)
  c:program "daemon"
  c:start()
  c:explore { for_ms = 60000 }
  c:check_no_overlap { program = "daemon" }
end

function tests.stale_read(c)
  c:start()
  mk.task.spawn(function()
    for round = 1, 15 do
      set(c, "allowed", round)
      c:run_for(2000)
      local response = c:node(round % 3 + 1):http("GET", "/allowed")
      if response and response.status == 200 then t.eq(tonumber(response.body), round) end
    end
  end)
  c:explore { for_ms = 40000 }
end

function tests.torn_update(c)
  c:start()
  set(c, "account/a", 100)
  set(c, "account/b", 0)
  c:explore { for_ms = 60000 }
  c:run_until(function() -- A move may be in progress.
    local accounts = list(c, "account/")
    return accounts[1].value + accounts[2].value == 100
  end, 100, "the total is unchanged")
end

for name, test in pairs(tests) do
  for _, version in ipairs { "buggy", "corrected" } do
    t.it(version .. " " .. name, function(mode)
      local c <close> = t.cluster { mode = mode, scripts = { SCRIPTS .. name .. ".lua" },
        config = { is_corrected = version == "corrected" } }
      test(c)
    end, { modes = { "sim" }, timeout_ms = 120000 })
  end
end
