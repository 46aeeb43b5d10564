-- A job needs the values of its references only on the nodes where it may run.
local core = require "moonkeeper.core"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.requires "sim"

local MISSING = "env.PASSWORD: the file /secret does not exist"

local function write_secret(c, id)
  t.ok(c:node(id):eval "return mk.fs.write('/secret', 'sesame')")
end

-- Only n2 has the secret and the label "db".
local function start()
  local c = t.cluster { n = 3 }
  c:program("dump", {})
  c:start()
  c:wait_leader()
  write_secret(c, 2)
  c:set_labels(2, { "db" })
  return c
end

local function deploy(c, script, placement)
  local job = { argv = { "dump" }, env = { PASSWORD = { from_file = "/secret" } } }
  for name, value in pairs(placement) do
    job[name] = value
  end
  local config = { kinds = { a = job } }
  if script == "cron" then
    config, job.name, job.schedule = { jobs = { job } }, "a", "* * * * *"
  elseif script == "worker" then
    config, job.name = { workers = { job } }, "a"
  end
  return c:deploy(
    script,
    "bundled:" .. script,
    { config = config, trial_ms = job.labels and 0 or 500 }
  )
end

local function expect_rejection(version, err)
  t.eq(version, nil)
  t.match(err.message, MISSING)
end

local function is_reported(c, id)
  for _, problem in ipairs(c:node(id):status().problems) do
    if problem.cause:find(MISSING) then
      return true
    end
  end
  return false
end

for _, script in ipairs { "cron", "tasks", "worker" } do
  t.it(script .. " is deployed only if every eligible node has the secret [slow]", function()
    local c <close> = start()
    expect_rejection(deploy(c, script, {}))
    t.ok(deploy(c, script, { nodes = { "n2" } }))
    t.ok(deploy(c, script, { labels = { "db" } }))
    t.eq(is_reported(c, 1), false)
    expect_rejection(deploy(c, script, { nodes = { "n2", "n3" } }))
    c:set_labels(3, { "web" })
    expect_rejection(deploy(c, script, { labels = { "web" } }))
  end)

  t.it(
    script .. " runs nothing on a node that becomes eligible until it has the secret [slow]",
    function()
      local c <close> = start()
      t.ok(deploy(c, script, { labels = { "new" } }))
      c:set_labels(3, { "new" })
      c:run_until(function()
        return is_reported(c, 3)
      end, 20000)
      c:restart(3)
      c:wait_leader()
      if script == "tasks" then
        t.ok(c:propose("mk.jobs", "submit", { queue = "tasks", kind = "a" }))
      end
      c:run_for(65000)
      t.eq({ #c:programs "dump", is_reported(c, 3) }, { 0, true })
      write_secret(c, 3)
      c:reload(3)
      c:run_until(function()
        return c:programs("dump")[1] and not is_reported(c, 3)
      end, 65000)
      t.eq(c:programs("dump")[1].env.PASSWORD, "sesame")
    end,
    { timeout_ms = 180000 }
  )
end

-- The output arrives in chunks of both streams, which end at every position within the secret.
t.it("the stored output of a task contains no part of a secret", function()
  local c <close> = t.cluster { n = 1 }
  local long_line, lines = ("sesame."):rep(30000), ("sesame\n"):rep(30000)
  c:program("dump", { run_ms = 10, stdout = long_line .. "sesame", stderr = lines })
  c:start()
  c:wait_leader()
  write_secret(c, 1)
  t.ok(deploy(c, "tasks", {}))
  local reply = t.ok(c:node(1):http("POST", "/queues/tasks?wait_ms=5000", '{"kind": "a"}'))
  local run = mk.json.decode(reply.body)
  local output = t.ok(c:node(1):http("GET", "/queues/tasks/" .. run.id .. "/output")).body
  local rest, count = output:gsub("<file /secret>", "")
  t.eq({ count, rest:match "[^.\n]+" }, { 60001 })
  t.eq(run.output:sub(-100), output:sub(-100))
  t.eq(run.output:find "ses", nil)
end)

t.it("a task's result is masked if one of its programs has printed a secret", function()
  local c <close> = t.cluster { n = 1 }
  c:program("dump", { run_ms = 10, stdout = "a sesame\n" })
  c:program("quiet", { run_ms = 10, stdout = "a\n" })
  c:start()
  c:wait_leader()
  write_secret(c, 1)
  local source = [[
    mk.queue("q"):define {
      whole = { run = function() return mk.exec.run({ "dump" }, { check = true }) end },
      output = { run = function() return mk.exec.run({ "dump" }, { check = true }).stdout end },
      line = { run = function() return { [io.popen("dump"):read "l"] = true } end },
      chosen = { run = function() return mk.exec.run { "quiet" } and mk.config.get "password" end },
    }]]
  c:program("sh", { run_ms = 10, stdout = "a sesame\n" })
  local config = { source = source, password = { from_file = "/secret" } }
  t.ok(c:deploy("q", "tests/scenarios/scripts/source.lua", { config = config }))
  local function run(kind)
    local code = "local q = mk.queue 'q' return q:wait(assert(q:submit %q)).result"
    return c:node(1):eval(code:format(kind))
  end
  t.eq(run("whole").stdout, "a <file /secret>\n")
  t.eq(run "output", "a <file /secret>\n")
  t.eq(run "line", { ["a <file /secret>"] = true })
  t.eq(run "chosen", "sesame")
end)

t.it("a task's result is intact if its programs have printed only words of a secret", function()
  local c <close> = t.cluster { n = 1 }
  local output = "orders\nConnecting to postgres... done\npostgres"
  c:program("list", { run_ms = 10, stdout = output })
  c:start()
  c:wait_leader()
  t.ok(c:node(1):eval "return mk.fs.write('/secret', 'postgres://app:sesame@db/orders')")
  local source =
    'mk.queue("q"):define { a = { run = function() return mk.exec.run { "list" } end } }'
  local config = { source = source, url = { from_file = "/secret" } }
  t.ok(c:deploy("q", "tests/scenarios/scripts/source.lua", { config = config }))
  local result = c:node(1):eval "local q = mk.queue 'q' return q:wait(assert(q:submit 'a')).result"
  t.eq(result.stdout, output)
end)

t.it("a long line of a program is not cut within a secret for the log", function()
  local c <close> = t.cluster { n = 1 }
  c:program("dump", { stdout = ("sesame."):rep(5000) .. "\n" })
  c:start()
  c:wait_leader()
  write_secret(c, 1)
  t.ok(deploy(c, "worker", {}))
  c:run_for(1000)
  local logs = t.ok(core.request("node_call", c.number, 1, "app_logs", mk.array { "n1", "worker" }))
  local count = 0
  for _, line in ipairs(logs.lines) do
    count = count + select(2, line.message:gsub("<file /secret>", ""))
  end
  t.eq(count, 5000)
end)

t.it("a script that has not provided for a missing secret never sees its placeholder", function()
  local fakes, references = require "lib.fakes", require "moonkeeper.deploy.references"
  local function resolve()
    return (
      references.resolve { job = { nodes = { "n2" }, env = { A = { from_env = "MK_UNSET" } } } }
    )
  end
  local fake_core =
    fakes.extend("moonkeeper.core", { config = resolve, mark_config_validated = function() end })
  local config = fakes.require("moonkeeper.api.config", { ["moonkeeper.core"] = fake_core })
  t.error_matches(function()
    config.get "job"
  end, "MK_UNSET does not exist")
  t.error_matches(function()
    config.declare { job = { type = "table" } }
  end, "MK_UNSET does not exist")
end)

t.it("a reload without the secret leaves a running worker alone [slow]", function()
  local c <close> = start()
  t.ok(deploy(c, "worker", { nodes = { "n2" } }))
  c:run_until(function()
    return c:programs("dump")[1]
  end, 20000)
  t.ok(c:node(2):eval "return mk.fs.remove '/secret'")
  c:reload(2)
  c:run_until(function()
    return is_reported(c, 2)
  end, 20000)
  t.eq(c:programs("dump")[1].ended_ms, nil)
end)

t.it("the tasks of a kind without its secret hold up no other kind [slow]", function()
  local c <close> = start()
  local kinds = {
    a = { argv = { "dump", { from_file = "/secret" } }, labels = { "new" } },
    b = { argv = { "dump" }, labels = { "new" } },
  }
  t.ok(c:deploy("tasks", "bundled:tasks", { config = { slots = 1, kinds = kinds }, trial_ms = 0 }))
  c:set_labels(3, { "new" })
  for kind in ("ab"):gmatch "." do
    t.ok(c:propose("mk.jobs", "submit", { queue = "tasks", kind = kind }))
  end
  c:run_until(function()
    return c:programs("dump")[1]
  end, 5000)
end)

t.it("the stored output of a run omits a secret that the program has printed [slow]", function()
  local c <close> = start()
  c:program("dump", { run_ms = 5, code = 1, stderr = "wrong password sesame\n" })
  t.ok(deploy(c, "tasks", { nodes = { "n2" } }))
  local id = t.ok(c:propose("mk.jobs", "submit", { queue = "tasks", kind = "a" })).id
  c:run_for(1000)
  local run = t.ok(c:query("mk.jobs", "run", { queue = "tasks", id = id }))
  t.match(mk.json.encode(run), "password <file /secret>")
end)

t.it("a secret is masked in log lines, problems and events", function()
  local c <close> = t.cluster { n = 1, event_history = true }
  c:allow_errors "."
  c:program("dump", { run_ms = 5, stderr = "output -psesame\n" })
  c:start()
  c:wait_leader()
  write_secret(c, 1)
  local code = [[
    local key = mk.config.get "key"
    local is_healthy = true
    local function check() return is_healthy, "check " .. key end
    local function work() is_healthy = false mk.task.sleep(9000) end
    mk.singleton("a", work, { check = check, interval_ms = 100 })
    mk.task.spawn(function()
      mk.task.sleep(1000)
      print("print " .. key)
      mk.log.info("a", { a = "field " .. key })
      local process = mk.exec.spawn({ "dump" }, { tail_bytes = 100 })
      process:wait()
      mk.unstable.job.save_output(process)
      mk.health.report("a", { cause = "cause " .. key, remedy = "remedy " .. key })
      mk.history.record("a", "event " .. key)
      error("error " .. key)
    end)]]
  local config = { code = code, key = { from_file = "/secret" } }
  t.ok(c:deploy("app", "tests/scenarios/scripts/traced.lua", { config = config, trial_ms = 0 }))
  c:run_for(3000)
  local visible = mk.json.encode {
    t.ok(core.request("node_call", c.number, 1, "app_logs", mk.array { "n1", "app" })),
    t.ok(core.request("node_call", c.number, 1, "events", mk.array {})),
    t.ok(c:node(1):status()),
  }
  for place in ("check print field output cause remedy event error"):gmatch "%a+" do
    t.match(visible, place .. " %-?p?<file /secret>")
  end
  t.eq(visible:match "sesame", nil)
  t.match(t.ok(c:node(1):eval 'return mk.fs.read ".mk-failure-output"'), "%-p<file /secret>")
end)

t.it("a withheld error still has its line [slow]", function()
  local c <close> = start()
  c:allow_errors "withheld"
  for id = 1, 3 do
    write_secret(c, id)
  end
  local config = { way = "spinning", every_ms = { from_file = "/secret" } }
  local _, err = c:deploy("spinner", "tests/scenarios/scripts/spinner.lua", { config = config })
  t.match(err.message, "withheld.*spinner.lua:11")
end)

t.it("references add no internal key to the event config_change [slow]", function()
  local c <close> = start()
  t.ok(deploy(c, "worker", { nodes = { "n2" }, env = { A = "a" } }))
  for id = 1, 2 do
    t.ok(c:node(id):eval 'mk.on("config_change", function(ev) changed = ev.keys end) return true')
  end
  for _, value in ipairs { { from_file = "/secret" }, "a" } do
    t.ok(deploy(c, "worker", { nodes = { "n2" }, env = { A = value } }))
    for id = 1, 2 do
      t.eq(c:node(id):eval "return changed", { "workers" })
    end
  end
end)

t.it("config_change lists a setting whose name resembles an internal key", function()
  local script = "tests/scenarios/scripts/respawning_daemon.lua"
  local c <close> = t.cluster { n = 1, scripts = { script } }
  c:start()
  t.ok(
    c:wait_leader():eval 'mk.on("config_change", function(ev) changed = ev.keys end) return true'
  )
  t.ok(c:reload(1, { scripts = { { script = script, config = { ["mk.example.org"] = true } } } }))
  t.eq(c:node(1):eval "return changed", { "mk.example.org" })
end)

for _, script in ipairs { "backup", "notify" } do
  t.it(script .. " keeps the output of its program from observers if it has a secret", function()
    local c <close> = t.cluster { n = 1 }
    c:program("send", { run_ms = 5, code = 7, stderr = "wrong password sesame" })
    c:program("sh", { run_ms = 5, stdout = "/backups/file" })
    c:start()
    c:wait_leader()
    write_secret(c, 1)
    local config = script == "backup" and { directory = "/backups", schedule = "* * * * *" }
      or { forward = { { name = "orders", prefix = "orders/" } } }
    config.argv = { "send", { from_file = "/secret" } }
    t.ok(c:deploy(script, "bundled:" .. script, { config = config, trial_ms = 0 }))
    c:run_for(5000)
    t.ok(c:propose("kv", "set", { key = "orders/1", value = 1 })) -- for notify to forward
    c:run_for(130000)
    local keys = t.ok(c:query("kv", "list", { prefix = script .. "/" }))
    local visible = mk.json.encode { keys, t.ok(c:node(1):status()).problems }
    t.match(visible, script == "backup" and "send failed %(7%)" or "exit code 7")
    t.eq(visible:match "sesame", nil)
  end, { seeds = 1, timeout_ms = 200000 })
end

t.it("only the schema errors that depend on a secret are withheld [slow]", function()
  local c <close> = t.cluster { n = 1 }
  c:allow_errors()
  c:start()
  c:wait_leader()
  write_secret(c, 1)
  local kind = { argv = { "a", { from_file = "/secret" } }, retrys = 1, retries = "many" }
  kind.timeout_ms = { from_file = "/pin", type = "number" }
  t.ok(c:node(1):write_file("/pin", "-4711"))
  local _, err = c:deploy("tasks", "bundled:tasks", { config = { kinds = { a = kind } } })
  t.match(err.message, "unknown key 'kinds.a.retrys'; did you mean 'retries'")
  t.match(err.message, "kinds.a.retries must be an integer, got string; error text withheld")
  t.ok(not err.message:find "4711", err.message)

  -- The error of an enclosing table is published too, although no stand-in is a valid URL.
  t.ok(c:node(1):write_file("/url", "http://sesame/"))
  local worker =
    { name = "a", argv = { "a" }, check = { http = { from_file = "/url" }, argv = { "b" } } }
  _, err = c:deploy("worker", "bundled:worker", { config = { workers = { worker } } })
  t.match(err.message, "exactly one of http and argv")
end)

t.it("bundled scripts refuse a reference whose value they would replicate [slow]", function()
  local c <close> = t.cluster { n = 1 }
  c:allow_errors "error text withheld"
  c:allow_errors "cannot be a reference"
  c:start()
  c:wait_leader()
  write_secret(c, 1)
  local secret, number =
    { from_file = "/secret" }, { from_file = "/none", type = "number", default = 1 }
  local job = { name = "a", schedule = "@daily", task = { kind = "a", args = { env = secret } } }
  for _, case in ipairs {
    { "cron", "jobs.1.task.args.env", { jobs = { job } } },
    { "tasks", "kinds.env.retries", { kinds = { env = { argv = { "a" }, retries = number } } } },
    { "leader", "programs.1.name", { programs = { { name = secret, argv = { "a" } } } } },
    { "worker", "workers.1.name", { workers = { { name = secret, argv = { "a" } } } } },
    { "notify", "prefix", { url = "http://a/", prefix = secret } },
    { "request", "prefix", { prefix = secret } },
    { "backup", "directory", { directory = secret } },
    { "service", "services.1.name", { services = { { name = secret, units = { "a.service" } } } } },
    { "vip", "addresses.1.address", { addresses = { { address = secret, interface = "eth0" } } } },
  } do
    local app, setting, config = table.unpack(case)
    t.match(
      select(2, c:deploy(app, "bundled:" .. app, { config = config })).message,
      setting .. " cannot be a reference"
    )
  end
  -- A running app checks its new settings too.
  t.ok(c:deploy("cron", "bundled:cron", { config = { jobs = {} }, trial_ms = 0 }))
  t.match(
    select(2, c:deploy("cron", "bundled:cron", { config = { jobs = { job } } })).message,
    "a reference"
  )
end)
