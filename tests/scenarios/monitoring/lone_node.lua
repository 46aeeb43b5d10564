-- After a power cut of all hosts, a node that returns alone runs notify and no other deployed app.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.requires "sim"

local URL, OTHER_URL = "https://chat.example/hook", "https://chat.example/other"
local LONG = { timeout_ms = 1800000 }
local ALARM_MS = 62000 -- time after its start by which a lone node has reported the missing quorum
local ANNOUNCER = "tests/scenarios/scripts/announcer.lua"

local function deploy(c, name, source, config)
  t.ok(c:deploy(name, source, { config = config, trial_ms = 0 }))
end

local function start(options)
  local c = t.cluster(options or {})
  c:http_server("https://chat.example/", { status = 200 })
  c:start()
  c:wait_leader()
  return c
end

local function start_with_notify(events)
  local c = start()
  deploy(c, "notify", "bundled:notify", { url = URL, events = events })
  return c
end

local function cut_power(c)
  c:run_for(5000) -- The nodes record what they have applied.
  for id = 1, 3 do
    c:crash(id, { host = true })
  end
end

local function reboot(c, id)
  c:crash(id, { host = true })
  c:restart(id)
end

-- Returns the texts of the messages, without their prefix and their details.
local function list_messages(c, url)
  local texts = {}
  for i, request in ipairs(c:http_requests(url or URL)) do
    texts[i] = mk.json.decode(request.body).text:match "^%b[] ([^:]*)"
  end
  return texts
end

local function list_apps(c, id)
  local names = {}
  for _, app in ipairs(t.ok(c:node(id):status()).apps) do
    if app.kind == "deployed" then
      table.insert(names, app.app)
    end
  end
  return names
end

t.it("reports the missing quorum, and later its recovery", function()
  local c <close> = start_with_notify()
  cut_power(c)
  c:restart(1)
  c:run_for(29000)
  t.eq(list_apps(c, 1), {})
  c:run_for(2000)
  t.eq(list_apps(c, 1), { "notify" })
  c:run_for(ALARM_MS - 31000)
  t.eq(list_messages(c), { "n1 lost quorum" })
  c:restart(2)
  c:restart(3)
  c:run_for(10000)
  t.eq(list_messages(c), { "n1 lost quorum", "n1 regained quorum" })
end, LONG)

t.describe("a node that returns alone [slow]", function()
  for _, events in ipairs { { "quorum_lost", "quorum_regained" }, { "quorum_lost" } } do
    local title = "reports each outage once across reboots, with the events %s"
    t.it(title:format(table.concat(events, " and ")), function()
      local c <close> = start_with_notify(events)
      local expected = {}
      for _ = 1, 2 do
        cut_power(c)
        c:restart(1)
        table.insert(expected, "n1 lost quorum")
        for _ = 1, 3 do
          c:run_for(2 * ALARM_MS)
          t.eq(list_messages(c), expected)
          reboot(c, 1)
        end
        c:restart(2)
        c:restart(3)
        c:run_for(10000)
        expected[#expected + 1] = events[2] and "n1 regained quorum"
        t.eq(list_messages(c), expected)
      end
    end, LONG)
  end

  for _, kind in ipairs { "deployed", "local" } do
    t.it(("sends nothing from a %s app if the others follow after 45 s"):format(kind), function()
      local script = { name = "notify", script = "bundled:notify", config = { url = URL } }
      local c <close> = kind == "local" and start { scripts = { script } } or start_with_notify()
      cut_power(c)
      c:restart(1)
      c:run_for(45000)
      c:restart(2)
      c:restart(3)
      c:run_for(2 * ALARM_MS)
      t.eq(list_messages(c), {})
    end, LONG)
  end

  for _, second_ms in ipairs { 0, 37000 } do
    t.it(("sends nothing if the hosts boot after 0, %d and 45000 ms"):format(second_ms), function()
      local c <close> = start_with_notify()
      cut_power(c)
      c:restart(1)
      c:run_for(second_ms)
      c:restart(2)
      c:run_for(45000 - second_ms)
      c:restart(3)
      c:run_for(2 * ALARM_MS)
      t.eq(list_messages(c), {})
    end, LONG)
  end

  t.it("reports a member that does not return, or that fails after its return", function()
    for _, has_returned in ipairs { false, true } do
      local c <close> = start_with_notify()
      cut_power(c)
      c:restart(1)
      c:restart(2)
      c:wait_leader()
      if has_returned then
        c:restart(3)
        c:run_for(2000)
        c:crash(3, { host = true })
      end
      c:run_for(has_returned and 15000 or ALARM_MS + 5000)
      t.match(mk.json.encode(c:http_requests(URL)), "n3 is unreachable")
    end
  end, LONG)

  t.it("reports the recovery although it cannot write its note", function()
    local c <close> = start_with_notify { "quorum_lost", "quorum_regained" }
    cut_power(c)
    c:restart(1)
    c:run_for(ALARM_MS - 10000)
    c:disk(1, "full")
    c:run_for(15000)
    c:disk(1, "ok")
    c:restart(2)
    c:restart(3)
    c:run_for(10000)
    t.eq(list_messages(c), { "n1 lost quorum", "n1 regained quorum" })
  end, LONG)

  t.it("runs each notify app, and no other", function()
    local c <close> = start_with_notify()
    deploy(c, "pager", "bundled:notify", { url = OTHER_URL, prefix = "pager" })
    deploy(c, "idle", ANNOUNCER, { url = "https://chat.example/third" })
    cut_power(c)
    c:restart(1)
    c:run_for(ALARM_MS)
    t.eq(list_apps(c, 1), { "notify", "pager" })
    t.eq(list_messages(c, OTHER_URL), { "n1 lost quorum" })
  end, LONG)

  t.it("runs the accepted version, and not the one in its trial", function()
    local c <close> = start_with_notify()
    local options = { config = { url = OTHER_URL }, trial_ms = 60000, wait = false }
    t.ok(c:deploy("notify", "bundled:notify", options))
    cut_power(c)
    c:restart(1)
    c:run_for(ALARM_MS)
    t.eq(list_messages(c), { "n1 lost quorum" })
    t.eq(list_messages(c, OTHER_URL), {})
  end, LONG)

  t.it("keeps notify running when the leader confirms it", function()
    local c <close> = start_with_notify()
    deploy(c, "caller", ANNOUNCER, { url = OTHER_URL })
    cut_power(c)
    local calls = #c:http_requests(OTHER_URL)
    c:restart(1)
    c:run_for(ALARM_MS)
    t.eq(#c:http_requests(OTHER_URL), calls)
    local function get_generation()
      for _, app in ipairs(t.ok(c:node(1):status()).apps) do
        if app.app == "notify" then
          return t.ok(app.generation)
        end
      end
    end
    local generation = get_generation()
    c:restart(2)
    c:run_for(5000)
    t.eq(#c:http_requests(OTHER_URL), calls + 2)
    t.eq(get_generation(), generation)
  end, LONG)

  t.it("follows the changes that it has missed, once it has a leader", function()
    local c <close> = start_with_notify { "quorum_lost", "quorum_regained" }
    deploy(c, "pager", "bundled:notify", { url = OTHER_URL, prefix = "pager" })
    c:run_for(5000)
    c:crash(1, { host = true })
    c:wait_leader()
    t.ok(c:remove_app "pager")
    deploy(c, "notify", ANNOUNCER, { url = OTHER_URL })
    c:isolate(1)
    c:restart(1)
    c:run_for(31000)
    t.eq(list_apps(c, 1), { "notify", "pager" })
    local calls = #c:http_requests(OTHER_URL)
    c:connect(1)
    c:run_for(10000)
    t.eq(list_apps(c, 1), { "notify" })
    t.eq(#c:http_requests(OTHER_URL), calls + 1)
  end, LONG)

  t.it("reports a missing secret, and starts notify when the file appears", function()
    local c <close> = start()
    for id = 1, 3 do
      c:node(id):write_file("/etc/hook", URL)
    end
    deploy(c, "notify", "bundled:notify", { url = { from_file = "/etc/hook" } })
    cut_power(c)
    c:node(1):write_file("/etc/hook", false)
    c:restart(1)
    c:run_for(ALARM_MS)
    t.match(mk.json.encode(t.ok(c:node(1):status()).problems), "app_not_deployed")
    c:node(1):write_file("/etc/hook", URL)
    c:run_for(15000)
    t.eq(list_messages(c), { "n1 lost quorum" })
  end, LONG)
end)
