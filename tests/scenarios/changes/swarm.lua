-- ./do swarm --changes: an operator changes apps and members, between and during faults. See
-- tests/swarm/README.md.
local Hosts = require "lib.systemd_hosts"
local Ledger = require "ledger"
local Oracle = require "oracle"
local Reports = require "reports"
local bad_neighbor = require "bad_neighbor"
local lone_start = require "lone_start"
local lost_requests = require "lost_requests"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"
local versions = require "versions"

local STEPS, TRIAL_MS, RETRY_MS, TIMEOUT_MS = 5, 2000, 200, 120000
local AFTERMATH_MS = 2000 -- time in which the nodes act on a change that has been committed
local FAULTS = {
  "crash",
  "crash",
  "power_loss",
  "restart",
  "pause",
  "partition",
  "transfer",
  "drain",
  "clock_step",
}

local pick = versions.pick
local c, ledger, oracle, reports

-- Each app is { name, current, last, working, stored }: its current version unless it is removed,
-- the same unless it is purged, its latest version without a defect, and its versions by number.
-- `has_rollout` is true until the outcome of a deployment is known.
local apps = {}
-- True if the cluster was quiet before the present change, and nothing else has happened since.
local is_undisturbed = false

local function note(format, ...)
  print(("%d ms: " .. format):format(c:now_ms(), ...))
end

local function retry(message, request)
  return c:run_until(function()
    return request() or c:run_for(RETRY_MS)
  end, TIMEOUT_MS, message)
end

local function command(name, args)
  local opts = { idempotency_key = ("%s %s %d"):format(name, args.name, c:now_ms()) }
  return retry(name, function()
    return c:propose("mk.apps", name, args, opts)
  end)
end

local function list_current()
  local current = {}
  for _, app in ipairs(apps) do
    current[#current + 1] = app.current
  end
  return current
end

-- A rollout is an order that may stop any work of its app.
local function list_wanted()
  local wanted = {}
  for _, app in ipairs(apps) do
    if not app.has_rollout then
      wanted[#wanted + 1] = app.current
    end
  end
  return wanted
end

local function settle()
  if not is_undisturbed then
    oracle:wait_quiet(list_current())
  end
  is_undisturbed = true
  reports:forbid_errors()
end

-- ---- changes to apps ----------------------------------------------------------------------------

-- Records the outcome of a change that began at start_ms.
local function adopt(app, version, start_ms)
  -- A fault can move work before its removal is certain, and such a start may still be under way.
  local from_ms = is_undisturbed and start_ms or c:now_ms() + 1000
  oracle:ban_removed(app.current, version, { app = app.name, start_ms = start_ms }, from_ms)
  app.current, app.last, is_undisturbed = version, version or app.last, false
  app.has_rollout = false
  if version and not version.defect then
    app.working = version
  end
end

-- Returns the app's history once it has no rollout.
local function wait_history(app)
  return retry("the rollout ends", function()
    local history = c:query("mk.apps", "history", { name = app.name })
    return history and not history.rollout and history
  end)
end

local function begin_rollout(app, version, trial_ms)
  note("deploy %s with a trial of %d ms: %s", app.name, trial_ms, versions.describe(version))
  oracle:lift_bans(version)
  app.has_rollout = true
  if version.defect then
    reports:allow_errors()
    oracle.elections = oracle.elections + c.hosts -- Failing work is tried on each node.
  end
  local source, config = versions.render(version)
  local number =
    t.ok(c:deploy(app.name, source, { config = config, trial_ms = trial_ms, wait = false }))
  app.stored[number] = version
  local history = retry("the history is read", function()
    return c:query("mk.apps", "history", { name = app.name })
  end)
  ledger:add_version(version, history.versions[#history.versions].id, app.last)
  return number
end

local function deploy(app, version, trial_ms)
  local start_ms, number = c:now_ms(), begin_rollout(app, version, trial_ms)
  local history = wait_history(app)
  if history.current and history.current.version == number then
    -- A fault can keep work from running during the trial, but every node has a present state.
    if version.defect and trial_ms > 0 and (is_undisturbed or version.defect ~= "work") then
      t.fail("a broken version passed its trial: " .. versions.describe(version))
    end
    return adopt(app, version, start_ms)
  end
  local failure = history.versions[#history.versions].failure:match "[^\n]*"
  note("rejected: %s", failure)
  app.has_rollout = false
  if is_undisturbed and not version.defect then
    t.fail("a working version was rejected: " .. failure)
  end
  is_undisturbed = false
end

local function next_version(app)
  local version, edits = versions.next(app.working)
  note("%s: %s", app.name, edits)
  return version
end

local function update(app)
  deploy(app, next_version(app), pick { 0, TRIAL_MS, TRIAL_MS })
end

local function deploy_broken(app)
  deploy(app, versions.spoil(next_version(app)), TRIAL_MS)
end

-- Returns to any working version, sometimes in the middle of a rollout.
local function roll_back(app)
  local numbers = {}
  for _, record in ipairs(wait_history(app).versions) do
    if record.state == "accepted" and not app.stored[record.version].defect then
      numbers[#numbers + 1] = record.version
    end
  end
  if #numbers == 0 then
    return update(app)
  end
  -- An eleventh version would displace one of the others.
  if #app.stored < 10 and math.random(3) == 1 then
    is_undisturbed = false
    begin_rollout(app, next_version(app), TRIAL_MS)
    c:run_for(math.random(4000))
  end
  local start_ms, number = c:now_ms(), pick(numbers)
  note("roll %s back to %s", app.name, versions.describe(app.stored[number]))
  oracle:lift_bans(app.stored[number])
  command("rollback", { name = app.name, version = number })
  adopt(app, app.stored[number], start_ms)
end

local function reinstall(app)
  local start_ms, keep = c:now_ms(), app.current ~= nil and math.random(2) == 1
  note("%s %s", keep and "remove" or "purge", app.name)
  command("remove", { name = app.name, keep = keep })
  adopt(app, nil, start_ms)
  if not keep then
    app.last = nil
  end
  c:run_for(pick { 0, 300, 4000 })
  if keep and math.random(2) == 1 then
    return roll_back(app)
  end
  deploy(app, math.random(2) == 1 and app.working or next_version(app), TRIAL_MS)
end

local CHANGES = { update, update, update, update, deploy_broken, roll_back, reinstall }

-- ---- changes to members -------------------------------------------------------------------------

local function pick_member()
  if math.random(2) == 1 then
    return c:wait_leader(TIMEOUT_MS)
  end
  return pick(oracle:list_members())
end

local function add_member(node)
  note("add %s", node)
  retry("the member is added", function()
    return c:add(node.id)
  end)
  ledger:add_member(node)
end

local function remove_member(node)
  note("remove %s", node)
  oracle.elections = oracle.elections + 1
  retry("the member is removed", function()
    return c:remove(node.id)
  end)
end

local function erase_host(node)
  c:wipe(node.id)
  oracle.files[node.id] = {}
end

-- Replaces a lost host with an empty one of the same name.
local function replace_member(node)
  note("%s is lost", node)
  reports:allow_errors()
  c:crash(node.id, { host = true })
  remove_member(node)
  erase_host(node)
  add_member(node)
end

-- Returns the hooks of the current versions, without those that the next version of one app lacks.
local function list_lasting_hooks(changing_app, version)
  local hooks, kept = {}, {}
  for _, hook in ipairs(version.hooks) do
    kept[hook.file] = true
  end
  for _, app in ipairs(apps) do
    for _, hook in ipairs(app.current and app.current.hooks or {}) do
      if app ~= changing_app or kept[hook.file] then
        hooks[#hooks + 1] = hook
      end
    end
  end
  return hooks
end

-- ---- steps --------------------------------------------------------------------------------------

local function change_members()
  settle()
  is_undisturbed = false
  local app = pick(apps)
  local version = math.random(3) == 1 and next_version(app)
  local hooks = list_lasting_hooks(app, version or app.working)
  local rollout = version and mk.task.spawn(deploy, app, version, TRIAL_MS)
  if rollout then
    c:run_for(math.random(3000))
  end
  local node, count = pick_member(), #oracle:list_members()
  if count == 2 or count < c.hosts and math.random(4) == 1 then
    repeat
      node = pick(c:nodes())
    until not node.is_member
    add_member(node)
  elseif math.random(3) == 1 then
    replace_member(node)
  else
    if math.random(3) == 1 then
      reports:allow_errors()
      c:isolate(node.id)
      c:run_for(math.random(2000, 5000))
    end
    remove_member(node)
    c:connect(node.id)
    oracle:check_retired(node, hooks)
    erase_host(node)
  end
  if rollout then
    local _, err = rollout:join()
    if err then
      error(err, 0)
    end
  end
end

local function change_app()
  pick(CHANGES)(pick(apps))
end

-- Only in a quiet cluster can a move during the rollout be attributed to the removal.
local function remove_work()
  settle()
  local app = pick(apps)
  deploy(app, versions.shrink(app.working) or next_version(app), TRIAL_MS)
end

-- Injects one or two faults, calls fn, and waits until they are healed.
local function with_faults(fn)
  is_undisturbed = false
  reports:allow_errors()
  local injections, targets = {}, {}
  for _ = 1, pick { 1, 1, 2 } do
    local fault = {
      fault = pick(FAULTS),
      target = pick_member().id,
      delay_ms = math.random(pick { 1, 200, 4000 }),
    }
    if fault.fault ~= "transfer" then
      fault.for_ms = pick { 100, 1500, 4000, 12000, 26000 } -- The last outlasts every lease.
    end
    if fault.fault == "clock_step" then
      fault.by_ms = pick { -3600000, 3600000 }
    end
    if not targets[fault.target] then
      targets[fault.target] = true
      oracle.elections = oracle.elections + 1
      injections[#injections + 1] = c:inject(fault)
    end
  end
  fn()
  for _, injection in ipairs(injections) do
    injection:wait(TIMEOUT_MS)
  end
end

local function suffer_faults()
  with_faults(function() end)
end

-- With two changes, a node can miss a version altogether.
local function change_app_under_faults()
  with_faults(function()
    for _ = 1, math.random(2) do
      change_app()
    end
  end)
end

local function change_app_with_lost_requests()
  is_undisturbed = false
  reports:allow_errors()
  lost_requests.during(c, pick { 0.02, 0.1 }, function()
    change_app()
    c:run_for(AFTERMATH_MS)
  end)
end

local function force_broken()
  settle()
  local app = pick(apps)
  deploy(app, versions.spoil(app.working), 0)
end

-- A broken version can become current without a trial, or if a fault keeps its work from running
-- during the trial. `status` must then say so until it is replaced.
local function correct_if_broken(app)
  local version = app.current
  if not version or not version.defect then
    return
  end
  oracle:wait_reported(list_current())
  c:run_for(Reports.OUTAGE_MS)
  reports:restart_clocks()
  pick { update, roll_back }(app)
  if app.current == version then
    t.fail "the correction of a broken version was rejected"
  end
end

local function change_app_beside_failing_app()
  settle()
  is_undisturbed = false
  reports:allow_errors()
  note("deployed a failing app: %s", bad_neighbor.deploy(c))
  oracle.elections = oracle.elections + c.hosts
  if math.random(2) == 1 then
    suffer_faults()
  end
  bad_neighbor.watch(c, change_app)
  for _, name in ipairs(bad_neighbor.APPS) do
    command("remove", { name = name })
  end
end

-- All hosts lose power, and one returns alone for long enough to load notify.
local function restart_alone()
  settle()
  is_undisturbed = false
  reports:allow_errors()
  oracle.elections = oracle.elections + 2
  local members = oracle:list_members()
  lone_start.check(oracle, members, pick(members))
  reports:restart_clocks()
  command("remove", { name = lone_start.APP })
end

local KINDS_OF_STEP = {
  change_app,
  change_app,
  change_app,
  change_app,
  remove_work,
  change_app_under_faults,
  change_app_under_faults,
  change_app_under_faults,
  change_app_with_lost_requests,
  change_app_with_lost_requests,
  suffer_faults,
  change_members,
  change_members,
  force_broken,
  change_app_beside_failing_app,
  restart_alone,
}

t.it("the result of changes does not depend on their history", function()
  local hosts <close> = Hosts.new {
    n = 3,
    spares = 1,
    network = pick { "lan", "cloud", "wan" },
    snapshot = pick { {}, { entries = 50, keep_entries = 10, hold_bytes = pick { 2000, 1 << 20 } } },
  }
  c, ledger = hosts.c, Ledger.new(hosts.c)
  local _ <close> = ledger
  oracle = Oracle.new(hosts, ledger)
  reports = Reports.start(oracle, list_wanted)
  local _ <close> = reports
  for _, pattern in ipairs { "planted defect", "exited", "cannot_load" } do
    c:allow_errors(pattern)
  end
  for id = 1, c.n do
    t.ok(c:start(id))
  end
  for i = 1, pick { 1, 1, 1, 2 } do
    settle()
    apps[i] = { name = "app" .. i, stored = {} }
    deploy(apps[i], versions.first(), 0)
  end
  for _ = 1, STEPS do
    if math.random(2) == 1 then
      settle()
    end
    pick(KINDS_OF_STEP)()
    for _, app in ipairs(apps) do
      correct_if_broken(app)
    end
  end
  settle()
end, { modes = { "sim" }, timeout_ms = 1800000 })
