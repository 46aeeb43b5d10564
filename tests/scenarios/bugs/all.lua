-- Scripts that each contain one classic bug, which the setting is_corrected removes. Every test
-- passes without faults. tests/scenarios/explore.py checks that c:explore fails exactly the "buggy"
-- ones.
local t = require "moonkeeper.test"
local mk = require "moonkeeper"

local ORDERS = { "order/1", "order/2", "order/3", "order/4" }
local SHORT_TTL_MS, DEFAULT_TTL_MS = 5000, 23000
-- These scripts have the setting ttl_ms, and are tested with and without it.
local HAS_LOCK =
  { no_timeout = true, stale_holder = true, stubborn_holder = true, unfenced_write = true }

local function set(c, key, value)
  local opts = { idempotency_key = key .. tostring(value) }
  repeat
  until c:propose("kv", "set", { key = key, value = value }, opts)
end

local function list(c, prefix)
  return t.ok(c:query("kv", "list", { prefix = prefix })).items
end

local function arguments(run)
  return run.arguments
end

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
  c:check_at_least_once {
    program = "ship",
    key = arguments,
    keys = ORDERS,
    where = function(run)
      return run.code == 0
    end,
  }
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
    if key and is_known[key] then
      return
    end
    is_known[key or ""], payments[request.body] = true, (payments[request.body] or 0) + 1
  end)
  c:start()
  explore_with_orders(c)
  for _, order in ipairs(ORDERS) do
    t.eq(payments[order], 1, "payments for " .. order)
  end
end

function tests.timeout_as_failure(c)
  c:http_server("http://air.example/", {})
  c:http_server("http://rail.example/", {})
  c:start()
  explore_with_orders(c)
  c:check_at_most_once {
    url = "http://",
    key = function(request)
      return request.body
    end,
  }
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
    if token < fence then
      return { status = 409 }
    end
    t.gt(tonumber(request.body), version, "the published version")
    version, fence = tonumber(request.body), token
  end)
  c:start()
  c:explore { for_ms = 60000 }
end

function tests.unfenced_write(c)
  c:http_server("http://shop.example/", {})
  c:start()
  c:explore { for_ms = 20000 }
  c:run_for(2000)
  c:check_at_most_once { url = "http://shop.example/" }
end

function tests.election_hook(c)
  c:program "daemon"
  c:start()
  c:explore { for_ms = 60000 }
  c:check_no_overlap { program = "daemon" }
end

function tests.stale_read(c)
  c:start()
  local client = mk.task.spawn(function()
    for round = 1, 15 do
      set(c, "allowed", round)
      c:run_for(2000)
      local response = c:node(round % 3 + 1):http("GET", "/allowed")
      if response and response.status == 200 then
        t.eq(tonumber(response.body), round)
      end
    end
  end)
  c:explore { for_ms = 40000 }
  client:join()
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

-- ---- failing dependencies -----------------------------------------------------------------------

local function body(request)
  return request.body
end

local function process_one_order(c)
  c:start()
  set(c, ORDERS[1], true)
  c:explore { for_ms = 3000 }
  c:run_until(function()
    c:run_for(500)
    return #list(c, "order/") == 0
  end, 90000, "the order is processed")
end

function tests.ignored_status(c)
  c:http_server("http://shop.example/", {})
  process_one_order(c)
  c:check_at_least_once { url = "http://shop.example/", key = body, keys = { ORDERS[1] } }
end

function tests.ignored_exit(c)
  c:program("ship", { run_ms = 200 })
  process_one_order(c)
  c:check_at_least_once {
    program = "ship",
    key = arguments,
    keys = { ORDERS[1] },
    where = function(run)
      return run.code == 0
    end,
  }
end

tests.dropped_refusal, tests.missing_program = tests.ignored_status, tests.ignored_exit
tests.late_write = tests.stale_holder

function tests.truncated_output(c)
  c:program("render", { run_ms = 200, stdout = "total: 1000" })
  c:http_server("http://shop.example/", function(_, request)
    t.eq(request.body, "total: 1000")
  end)
  process_one_order(c)
end

function tests.unsaved_file(c)
  process_one_order(c)
  for _, node in ipairs(c:nodes()) do
    if node:eval("return mk.fs.read(...)", ORDERS[1]) then
      return
    end
  end
  t.fail "no node has the file"
end

function tests.overlapping_polls(c)
  c:http_server("http://config.example/", function()
    return { body = tostring(c:now_ms()) }
  end)
  c:program("apply", { run_ms = 10 })
  c:start()
  c:explore { for_ms = 6000 }
  c:check_token_order { program = "apply", token = arguments }
end

-- ---- progress and status ------------------------------------------------------------------------

function tests.stubborn_holder(c, ttl_ms)
  c:program "daemon"
  c:start()
  c:monitor { program = "daemon", max_outage_ms = ttl_ms + 15000 }
  c:explore { for_ms = 5000 }
end

function tests.no_timeout(c, ttl_ms)
  local count = 0
  c:program("sync", function()
    count = count + 1
  end)
  c:start()
  c:monitor {
    working = function()
      return count
    end,
    max_outage_ms = ttl_ms + 15000,
  }
  c:explore { for_ms = 5000 }
end

function tests.hidden_outage(c)
  local count = 0
  c:http_server("http://shop.example/", function()
    count = count + 1
  end)
  c:start()
  c:monitor {
    working = function()
      return count
    end,
    max_unreported_ms = 10000,
    clear_ms = 10000,
  }
  c:explore { for_ms = 5000 }
end

tests.stale_problem = tests.hidden_outage

-- ---- operators ----------------------------------------------------------------------------------

-- Returns a test in which a program must run this often in the 4 s that follow the recovery from
-- the faults.
local function check_rate(expected)
  return function(c)
    local count = 0
    c:program("sync", function()
      count = count + 1
    end)
    c:start()
    c:explore { for_ms = 5000 }
    c:run_until(function()
      count = 0
      c:run_for(4000)
      return count == expected
    end, 35000, "the usual rate") -- After a power loss, a singleton takes 24 s to move.
  end
end

tests.endless_drain, tests.stale_flag, tests.doubled_timer =
  check_rate(6), check_rate(2), check_rate(6)

local function define(title, name, ttl_ms)
  for _, version in ipairs { "buggy", "corrected" } do
    t.it(version .. " " .. title, function(mode)
      local c <close> = t.cluster {
        mode = mode,
        scripts = { "scripts/" .. name .. ".lua" },
        config = { is_corrected = version == "corrected", ttl_ms = ttl_ms },
      }
      tests[name](c, ttl_ms or DEFAULT_TTL_MS)
    end, { modes = { "sim" }, timeout_ms = 120000 })
  end
end

for name in pairs(tests) do
  define(name, name)
  if HAS_LOCK[name] then
    define("short_lease_" .. name, name, SHORT_TTL_MS)
  end
end
