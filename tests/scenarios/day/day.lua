-- A day with routine maintenance and five incidents, without its quiet hours. The test checks every
-- notification, and prints the samples from which tests/interop/day.py derives the Prometheus
-- alerts.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.requires "sim"

local MINUTE_MS = 60000
local DAY_MS = 1440 * MINUTE_MS
local MIDNIGHT_MS = 1704067200000
local SCRAPE_MS = 30000
local APPS = "tests/scenarios/day/apps/"
local CHAT = "http://chat.example/"
local SHOP = "http://shop.example/"
local RATES = "http://rates.example/"

-- Prints the series that the alert rules need, because a simulated node has no metrics endpoint.
local function scrape(node, number)
  local function sample(name, value, labels)
    local series = ('%s{job="moonkeeper",instance="%s"%s}'):format(name, node, labels or "")
    print(("sample: %d %d %s"):format(number, value, series))
  end
  local status = node:is_running() and node:status()
  sample("up", status and 1 or 0)
  if not status then
    return
  end
  local readiness = 1
  for _, p in ipairs(status.problems) do
    local labels = (",code=%q,severity=%q,subject=%q,impact=%q"):format(
      p.code,
      p.severity,
      p.subject,
      p.impact
    )
    sample("moonkeeper_health_problem", 1, labels)
    if p.severity == "critical" then
      readiness = 0
    end
  end
  sample("moonkeeper_ready", readiness)
  sample("moonkeeper_raft_term", status.term)
  sample("moonkeeper_raft_is_leader", status.role == "leader" and 1 or 0)
end

local function scrape_forever(c)
  for number = 0, math.maxinteger do
    for _, node in ipairs(c:nodes()) do
      scrape(node, number)
    end
    mk.task.sleep(SCRAPE_MS)
  end
end

local function set_up(c)
  c:allow_errors "503"
  for _, url in ipairs { CHAT, SHOP, RATES } do
    c:http_server(url)
  end
  for _, name in ipairs { "promote", "demote", "dump" } do
    c:program(name, { run_ms = 100 })
  end
  c:set_wall(nil, MIDNIGHT_MS - DAY_MS // 2)
  c:start()
  t.ok(c:deploy("notify", "bundled:notify", { config = { url = CHAT, job_output = true } }))
  local jobs = { { name = "dump", schedule = "0 0 * * *", argv = { "dump" } } }
  t.ok(c:deploy("cron", "bundled:cron", { config = { jobs = jobs } }))
  for _, name in ipairs { "primary", "ship", "poller" } do
    t.ok(c:deploy(name, APPS .. name .. ".lua"))
  end
end

local function maintain(c)
  t.ok(c:deploy("primary", APPS .. "primary.lua", { config = { edition = 1 } }))
  for id = 1, 3 do
    t.ok(c:drain(id))
    c:stop(id)
    c:run_for(MINUTE_MS)
    c:restart(id)
    c:run_for(10000)
    c:undrain(id)
  end
end

local function find_primary(c)
  local promotions = c:programs "promote"
  return promotions[#promotions].node
end

local function fail_demotion(c)
  local id = find_primary(c)
  c:program("demote", { run_ms = 100, code = 1, node = id })
  t.ok(c:drain(id, MINUTE_MS))
  c:undrain(id)
  t.ok(c:deploy("primary", APPS .. "primary.lua", { config = { edition = 2 } }))
  c:run_for(5 * MINUTE_MS)
  c:program("demote", { run_ms = 100, node = id })
  t.ok(
    c:node(id):eval [[return require("moonkeeper.core").request("cleanups_clear", mk.info().id)]]
  )
end

local function lose_receiver(c)
  c:http_server(SHOP, { down = true })
  t.ok(c:propose("kv", "set", { key = "orders/1", value = 1 }))
  c:run_for(5 * MINUTE_MS)
  c:http_server(SHOP)
end

local function lose_server(c)
  c:http_server(RATES, { status = 503 })
  c:run_for(MINUTE_MS)
  c:http_server(RATES)
end

local function fail_five_nights(c)
  for night = 0, 5 do
    c:program("dump", { run_ms = 100, code = night < 5 and 1 or 0, stderr = "disk full" })
    c:set_wall(nil, MIDNIGHT_MS + night * DAY_MS - 10000)
    c:run_for(MINUTE_MS)
  end
end

local function kill_follower(c)
  local id = 1
  while id == c:wait_leader().id or id == find_primary(c) do
    id = id + 1
  end
  for _ = 1, 6 do
    c:crash(id)
    c:restart(id)
    c:run_for(10000)
  end
  c:run_for(60 * MINUTE_MS)
end

-- What happens, and the messages that it must cause.
local DAY = {
  { "deployments", set_up, "" },
  { "maintenance", maintain, "" },
  { "a failed demotion", fail_demotion, "error resolved" },
  { "an unreachable receiver", lose_receiver, "error resolved" },
  { "a poller's server is down", lose_server, "error resolved" },
  { "five failed nights", fail_five_nights, "error error error error error resolved" },
  { "a follower is killed six times", kill_follower, "warning resolved" },
}

t.it("each incident causes its own messages, and maintenance causes none", function()
  local c <close> = t.cluster { event_history = true }
  local scraper = mk.task.spawn(scrape_forever, c)
  local count = 0
  for _, part in ipairs(DAY) do
    local name, act, expected = table.unpack(part)
    act(c)
    c:run_for(3 * MINUTE_MS)
    local requests = c:http_requests(CHAT)
    local kinds = {}
    for i = count + 1, #requests do
      local notice = mk.json.decode(requests[i].body)
      print(("notification: %s"):format(notice.text:gsub("\n+", " | ")))
      table.insert(kinds, notice.text:match "^%b[] n%d: (%l+)" or notice.event)
    end
    count = #requests
    t.eq(table.concat(kinds, " "), expected, name)
  end
  scraper:cancel()
end, { timeout_ms = DAY_MS })
