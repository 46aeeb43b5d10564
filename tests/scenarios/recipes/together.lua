-- Deploys the apps of the manual together, and breaks the outside dependency of each in turn. All
-- other apps must keep completing their work. ../explore.py saves the examples beside this file.
local Hosts = require "lib.systemd_hosts"
local t = require "moonkeeper.test"

t.requires "sim"

local MINUTE_MS = 60000
local PERIOD_MS, PERIODS = 5 * MINUTE_MS, 3
local REPORT_DUE_MS = 1704076200000 -- 02:30 UTC
local ORDERS = 100 -- per period; delivering them takes 40 s
local OPTIONS = { seeds = 1, timeout_ms = 20 * MINUTE_MS }

-- The dependency of an app is a `url`, a `program` or a `unit`. A program without `run_ms` must
-- keep running. Other work must succeed in each period, or with `is_rare` in any of them.
local APPS = {
  { name = "poll", url = "http://bank.example/rate" },
  { name = "ship", url = "http://shop.example/ship", takes_orders = true },
  { name = "notify", settings = "alerts", url = "http://chat.example/hook", takes_orders = true },
  { name = "follow", program = "follow", run_ms = 100, is_rare = true },
  { name = "compact", program = "compact", run_ms = 1000 },
  { name = "primary", program = "is-primary", run_ms = 10 },
  { name = "worker", settings = "container", program = "docker" },
  { name = "tasks", settings = "kinds", program = "send-mail", run_ms = 45000 },
  { name = "cron", settings = "jobs", program = "report", run_ms = 45000, is_rare = true },
  { name = "service", settings = "services", unit = "nginx.service" },
  { name = "leader", settings = "programs", program = "sleep", pins_leader = true },
  -- The first backup starts with the deployment.
  { name = "backup", settings = "backup", program = "sh", run_ms = 45000, is_rare = true },
}

local hosts, c, broken

local function is_broken(app)
  return app == broken
end

local function define_mock(app)
  if app.url then
    c:http_server(app.url, function()
      return { status = is_broken(app) and 503 or 200 }
    end, { latency_ms = 400 })
  elseif app.program then
    c:program(app.program, function(node, argv, process)
      if argv[1] == "sh" and not table.concat(argv, " "):find "backups" then
        return hosts:run_shell(node.id, argv, process.env)
      end
      local end_ms = c:now_ms() + (app.run_ms or math.huge)
      local is_cleanup = argv[2] == "rm"
      while not is_cleanup and not is_broken(app) and c:now_ms() < end_ms do
        c:run_for(math.min(1000, app.run_ms or math.huge))
      end
      return { code = is_broken(app) and 1 or 0, stdout = "/var/backups/moonkeeper/a.backup\n" }
    end)
  end
end

local function start(apps)
  hosts, broken = Hosts.new { event_history = true }, nil
  c = hosts.c
  c:allow_errors()
  c:set_wall(nil, REPORT_DUE_MS - PERIOD_MS)
  for _, name in ipairs { "promote", "demote", "is-ready" } do
    c:program(name, { run_ms = 10 })
  end
  c:program("rclone", { run_ms = 45000 }) -- the upload of a backup
  c:start()
  for _, app in ipairs(apps) do
    define_mock(app)
    local script = app.settings and "bundled:" .. app.name or app.name .. ".lua"
    local config = app.settings and require(app.settings)
    t.ok(c:deploy(app.name, script, { config = config, trial_ms = 0 }))
  end
end

local function check_requests(app, period, since_ms)
  local last_order = ("orders/%d%%-%d"):format(period, ORDERS)
  for _, request in ipairs(c:http_requests(app.url)) do
    local is_wanted = not app.takes_orders or request.body:find(last_order)
    if is_wanted and request.status == 200 and request.at_ms >= since_ms then
      return
    end
  end
  t.fail(("%s has not completed its requests in period %d"):format(app.name, period))
end

local function check_runs(app, since_ms)
  for _, run in ipairs(c:programs(app.program)) do
    if not app.run_ms and not run.ended_ms and run.started_ms <= since_ms then
      return
    elseif app.run_ms and run.code == 0 and run.ended_ms >= since_ms then
      return
    end
  end
  t.fail(("%s has not worked since %d ms"):format(app.name, since_ms))
end

local function check_work(app, period, since_ms)
  if app.url then
    check_requests(app, period, since_ms)
  elseif app.unit then
    t.ok(hosts.net:find(app.unit))
    t.eq(hosts.net:count_periods(app.unit), 1)
  elseif not app.is_rare then
    check_runs(app, since_ms)
  elseif period == PERIODS then
    check_runs(app, 0)
  end
end

local function break_dependency(app)
  broken = app
  if app.unit then
    for _, node in ipairs(c:nodes()) do
      hosts:set_host_broken(node.id, true)
      hosts:stop_unit(node.id, app.unit, 0)
    end
  elseif app.name == "follow" then
    t.ok(c:transfer()) -- Only an election calls its program.
    c:run_for(5000)
  end
end

local function run(apps, victim)
  start(apps)
  c:run_for(5000)
  break_dependency(victim)
  local term = c:wait_leader():term()
  for period = 1, PERIODS do
    local since_ms = c:now_ms()
    t.ok(c:propose("mk.jobs", "submit", { queue = "tasks", kind = "mail" }))
    for i = 1, ORDERS do
      t.ok(c:propose("kv", "set", { key = ("orders/%d-%d"):format(period, i), value = i }))
    end
    c:run_for(PERIOD_MS)
    for _, app in ipairs(apps) do
      if not is_broken(app) then
        check_work(app, period, since_ms)
      end
    end
  end
  if victim.name ~= "backup" then
    t.ok(t.ok(c:query("kv", "get", { key = "backup/last" })).value.completed)
  end
  t.le(c:wait_leader():term() - term, 4, "elections")
end

for _, victim in ipairs(APPS) do
  t.it(("an outage of %s spares the other apps"):format(victim.name), function()
    run(APPS, victim)
  end, OPTIONS)
end

t.it("an outage of poll spares the other apps while it moves the leadership", function()
  local apps = {}
  for _, app in ipairs(APPS) do
    if not app.pins_leader then
      table.insert(apps, app)
    end
  end
  run(apps, APPS[1])
end, OPTIONS)
