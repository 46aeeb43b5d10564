-- The option `user` of mk.exec and of the bundled job scripts.
local t = require "moonkeeper.test"
local tasks = require "lib.tasks"

t.requires "sim"

local function start(n, script, config)
  local c = t.cluster { n = n, scripts = script and { "bundled:" .. script }, config = config }
  c:program("job", { run_ms = script ~= "worker" and 10 or nil })
  c:start()
  c:wait_leader()
  return c
end

local function find_problem(c, id)
  for _, problem in ipairs(t.ok(c:node(id):status()).problems) do
    if problem.subject:find "account/web$" then
      return problem
    end
  end
end

local function follower(c)
  return c:wait_leader().id % 3 + 1
end

local function check_runs(c, id)
  c:run_until(function()
    return c:programs "job"[1]
  end, 120000, "the job runs")
  for _, run in ipairs(c:programs "job") do
    t.eq({ run.node, run.user }, { id, "web" })
  end
end

t.it("mk.exec runs a program only under an account that is allowed", function()
  local c <close> = start(1)
  local function run(user)
    return c:node(1):eval(
      [[local result, err = mk.exec.run({ "job" }, { user = ... })
      return result and result.code or err.message]],
      user
    )
  end
  t.match(run "web", "systemctl enable %-%-now moonkeeper%-runner@web.socket")
  t.match(tostring(select(2, run "../web")), "user must be the name of an account")
  t.eq(c:programs(), {})
  c:allow_user "web"
  t.eq(run "web", 0)
  check_runs(c, 1)
end)

t.it("a cleanup command keeps its account after a crash", function()
  local c <close> = start(1)
  local source = [[mk.singleton("s", function()
    local ok, err = pcall(mk.exec.defer, { "job" }, { user = "other" })
    mk.exec.defer({ "job" }, { user = "web" })
    mk.kv.set("denied", not ok and err.code)
  end) return true]]
  c:allow_user "web"
  c:node(1):eval(source)
  c:run_for(2000)
  t.eq(c:node(1):eval "(mk.kv.get 'denied')", "denied")
  c:crash(1)
  check_runs(c, 1)
end)

t.it("a lock expires instead of being released while a killed process survives", function()
  local c <close> = start(1)
  local waited_ms = c:node(1):eval [[
    require("moonkeeper.core").process_is_dying_in = function() return true end
    local started_ms = mk.time.now_ms()
    mk.task.spawn(mk.lock.with, "l", { ttl_ms = 2000 }, function() end)
    mk.task.sleep(100)
    assert(mk.lock.acquire "l")
    return mk.time.now_ms() - started_ms]]
  t.ok(t.ok(waited_ms) >= 2000)
end)

t.it("user is a configuration error without systemd", function()
  local c <close> = start(1)
  t.match(
    c:node(1):eval [[
    require("moonkeeper.core").process_check_user = function() return "unsupported" end
    return mk.unstable.job.fields({}).user.check "web"]],
    "requires systemd"
  )
end)

t.it("a worker follows the permission for its account [slow]", function()
  local c <close> =
    start(3, "worker", { workers = { { name = "w", argv = { "job" }, user = "web" } } })
  c:run_for(5000)
  t.eq(c:programs(), {})
  t.eq(find_problem(c, 1).severity, "error")
  t.match(find_problem(c, 1).remedy, "systemctl enable %-%-now moonkeeper%-runner@web.socket")
  c:allow_user("web", { node = 2 })
  check_runs(c, 2)
  c:run_for(2000)
  t.eq({ find_problem(c, 1).severity, find_problem(c, 2) }, { "warning" })
  c:allow_user("web", { node = 3 })
  c:allow_user("web", { node = 2, allowed = false })
  c:run_until(function()
    return c:programs "job"[2]
  end, 30000, "the worker moves")
  t.eq(c:programs "job"[2].node, 3)
  c:check_no_overlap { program = "job" }
end)

t.it("a node that a job excludes does not need its account", function()
  local c <close> = start(
    3,
    "worker",
    { workers = { { name = "w", argv = { "job" }, user = "web", nodes = { "n2" } } } }
  )
  c:run_for(5000)
  t.eq({ find_problem(c, 2).severity, find_problem(c, 1) }, { "error" })
end)

t.it("a cron job runs on a node that allows its account [slow]", function()
  local c <close> = start(
    3,
    "cron",
    { jobs = { { name = "j", schedule = "* * * * *", argv = { "job" }, user = "web" } } }
  )
  local id = follower(c)
  c:allow_user("web", { node = id })
  check_runs(c, id)
end, { timeout_ms = 200000 })

t.it("a task waits for a node that allows the account of its kind [slow]", function()
  local c <close> = start(3, "tasks", { kinds = { k = { argv = { "job" }, user = "web" } } })
  tasks.wait_workers(c)
  tasks.submit(c, { kind = "k" })
  c:run_for(3000)
  local id = c:wait_leader().id -- the last choice otherwise
  c:allow_user("web", { node = id })
  check_runs(c, id)
end)

t.it(
  "a node does not take work for an account that it has withdrawn while nothing needed it [slow]",
  function()
    local c <close> = start(3)
    local settings = { config = { workers = { { name = "w", argv = { "job" }, user = "web" } } } }
    c:program "job"
    c:allow_user "web"
    t.ok(c:deploy("w", "bundled:worker", settings))
    t.ok(c:remove_app "w")
    c:run_for(1000)
    local runs = #c:programs "job"
    for id = 1, 2 do
      c:allow_user("web", { node = id, allowed = false })
    end
    t.ok(c:deploy("w", "bundled:worker", settings))
    c:run_until(function()
      return c:programs "job"[runs + 1]
    end, 10000, "the worker runs")
    t.eq({ c:programs "job"[runs + 1].node, c:events { name = "error" } }, { 3, {} })
    for id = 1, 2 do
      t.eq(t.ok(c:node(id):status()).apps[1].singletons[1].failure, nil)
    end
  end,
  { timeout_ms = 120000 }
)
