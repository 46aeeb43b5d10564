-- The control loops of the app manager, on a fake node. apps.lua tests them in a cluster.
local fakes = require "lib.fakes"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.requires "sim"

local RETRY_MS = 250

local function encode_bundle(config)
  return mk.msgpack.encode { api = 1, path = "app/init.lua", files = {}, config = config }
end

-- Returns the state of a fake node. `calls` lists the manager's actions, and `replies` has a value
-- or a function for each request.
local function new_node()
  return {
    state = {
      revision = 0,
      deployments = 0,
      reloads = 0,
      restarts = 0,
      failed_apps = 0,
      deployed_apps = true,
    },
    status = { leader_ready = true, term = 1, leader_id = "n1", peers = {} },
    apps = {},
    configured = {},
    members = {},
    problems = {},
    files = {},
    calls = {},
    specs = {},
    load_results = {},
    is_leader = true,
    accepts = true,
    replies = { get = {}, bundle = encode_bundle {} },
  }
end

local function fake_host(node)
  local host = { INSPECT_PREFIX = "inspect.", SAVED_APPS_DIR = "saved/" }
  function host.state()
    return node.state
  end
  function host.app(name)
    return node.apps[name]
  end
  function host.copy(name)
    return { path = "good.lua", files = {}, content = node.apps[name].content }
  end
  function host.configured()
    return node.configured
  end
  function host.set_problem(code, _, cause)
    node.problems[code] = cause
  end
  function host.wait(_, ms)
    mk.task.sleep(math.min(ms or 10, 10))
  end
  function host.notify() end
  function host.leader_work()
    return {}
  end
  function host.set_witness() end
  function host.mark_caught_up()
    node.is_caught_up = true
  end
  function host.load(name, spec)
    table.insert(node.calls, spec and "load " .. (spec.version or spec.kind) or "unload")
    table.insert(node.specs, spec)
    local result = table.remove(node.load_results, 1) or node.load_result
    if result then
      return table.unpack(result)
    end
    node.apps[name] = spec and { kind = spec.kind, state = "running" }
    return true
  end
  return host
end

local function fake_core(node)
  local core = fakes.extend("moonkeeper.core", { fs = {}, spawn_work = mk.task.spawn })
  function core.info()
    return { id = "n1" }
  end
  function core.status()
    return node.status
  end
  function core.members()
    return node.members
  end
  function core.cluster_time_ms()
    return core.now_ms()
  end
  local cluster_call = core.cluster_call
  function core.cluster_call(id, topic, ...)
    if topic == "moonkeeper.failing_work" then
      return node.accepts
    end
    return cluster_call(id, topic, ...)
  end
  function core.handle() end
  function core.is_leader()
    return node.is_leader
  end
  function core.log(_, message)
    node.logged = message
  end
  function core.fs.read(path)
    return node.files[path], not node.files[path] and { code = "not_found" } or nil
  end
  function core.fs.list()
    return {}
  end
  function core.fs.write(path, data)
    if node.is_disk_full then
      return nil, "disk full"
    end
    node.files[path] = data
    return true
  end
  function core.request(method, target, name, args)
    if method == "propose" then
      table.insert(
        node.calls,
        table.concat({ name, args.state or args.reason or args.nodes and args.nodes[1] }, " ")
      )
      return not node.is_partitioned or nil
    end
    if method == "transfer" then
      table.insert(node.calls, "transfer " .. target)
    end
    return node.replies[name or target or method]
  end
  return core
end

local function load_module(name)
  local node = new_node()
  local replacements =
    { ["moonkeeper.core"] = fake_core(node), ["moonkeeper.apps.host"] = fake_host(node) }
  replacements["moonkeeper.apps.manager.hook_starts"] = {
    find = function()
      return 0
    end,
  }
  fakes.require("moonkeeper.work.checked_file", replacements)
  local modules = {}
  for _, dependency in ipairs {
    "manager.kept_files",
    "loop",
    "manager.instance",
    "manager.participant",
    "leadership.restart_loops",
    "leadership.failing_work",
    "leadership.rotation",
    "leadership.sharing",
    "leadership.transfer",
    name,
  } do
    modules[dependency] = fakes.require("moonkeeper.apps." .. dependency, replacements)
  end
  return node, modules[name], modules
end

-- Asserts the actions since the previous call.
local function expect_calls(node, ...)
  t.eq(node.calls, { ... })
  node.calls = {}
end

local function version(number, state)
  return { version = number, id = number, state = state or "accepted" }
end

t.describe("a backoff", function()
  t.it("doubles up to 10 s and starts again after a quiet period", function()
    local _, loop = load_module "loop"
    local backoff = loop.backoff()
    for _, expected_ms in ipairs { 1000, 2000, 4000, 8000, 10000, 10000 } do
      t.eq(
        { backoff:remaining_ms(), backoff:postpone(), backoff:remaining_ms() },
        { 0, expected_ms, expected_ms }
      )
      mk.task.sleep(expected_ms)
    end
    mk.task.sleep(31000)
    t.eq(backoff:postpone(), 1000)
  end, { timeout_ms = 200000 })
end)

t.describe("a control loop", function()
  t.it("reports an error, and continues until it stops itself", function()
    local node, loop = load_module "loop"
    local count = 0
    loop.spawn("things", function()
      count = count + 1
      if count == 1 then
        error("broken", 0)
      end
      return loop.STOP
    end)
    mk.task.sleep(900)
    t.eq({ count, node.problems }, { 1, { app_manager_failed = "cannot manage things: broken" } })
    mk.task.sleep(2000)
    t.eq({ count, node.problems }, { 2, {} })
  end)
end)

t.describe("an accepted version", function()
  local function new_instance()
    local node, Instance = load_module "manager.instance"
    return node, Instance.new "app"
  end

  t.it("is retried with backoff if it cannot be loaded", function()
    local node, instance = new_instance()
    node.load_result = { false, "broken\nstack traceback: ..." }
    for _, delay_ms in ipairs { 1000, 2000, 4000 } do
      t.eq(instance:converge(version(1)), delay_ms)
      mk.task.sleep(400)
      t.eq(instance:converge(version(1)), delay_ms - 400)
      expect_calls(node, "load 1")
      mk.task.sleep(delay_ms - 400)
    end
    t.eq(node.problems, { app_not_deployed = 'cannot load version 1 of application "app": broken' })
    t.ok(instance:has_started())
    t.eq(instance:converge(version(2)), 1000, "another version resets the backoff")
    node.state.reloads = 1
    t.eq(instance:converge(version(2)), 1000, "a reload resets the backoff")
    instance:converge(nil)
    t.eq(node.problems, {})
  end)

  t.it(
    "is retried soon, without a problem, if its bundle cannot be read or the host is busy",
    function()
      local node, instance = new_instance()
      node.state.is_busy = true
      t.eq(instance:converge(version(1)), RETRY_MS)
      node.state.is_busy, node.replies.bundle = false, nil
      t.eq(instance:converge(version(1)), RETRY_MS)
      t.eq({ node.calls, node.problems, instance:has_started() }, { {}, {}, false })
    end
  )

  t.it("reports the effect of a reload that a second one has followed", function()
    local node, instance = new_instance()
    for reloads = 1, 2 do
      node.state.reloads = reloads
      instance:converge(version(1))
    end
    t.eq(instance:find_reload_outcome(0, 2), "started")
    t.eq(instance:find_reload_outcome(1, 2), "unchanged")
    t.eq(instance:find_reload_outcome(2, 3), nil)
  end)

  t.it("is loaded again after it fails, after a reload, and after a failed rollout", function()
    local node, instance = new_instance()
    for _, change in ipairs {
      function() end,
      function()
        node.apps.app.state = "failed"
      end,
      function()
        node.apps.app.reload_failed = true
      end,
      function()
        node.state.reloads = 1
      end,
      function()
        node.state.reloads, node.state.restarts = 2, 1
      end,
    } do
      change()
      instance:converge(version(1))
      t.eq(instance:converge(version(1)), nil)
      expect_calls(node, "load 1")
      mk.task.sleep(5000)
    end
    t.eq(
      { node.specs[4].restart, node.specs[5].restart },
      { false, true },
      "only a forced reload restarts"
    )
    node.state.deployed_apps = false
    instance:converge(version(1))
    instance:converge(version(1))
    expect_calls(node, "unload")
  end)

  t.it("replaces a newer version even if that version prevents the reload", function()
    local node, instance = new_instance()
    instance:converge(version(2))
    node.apps.app.last_error, node.load_results = "broken", { { false, "refused", "none" } }
    instance:converge(version(1))
    expect_calls(node, "load 2", "load 1", "unload", "load 1")
    t.eq({ node.specs[2].restart, node.specs[3].fresh, node.problems }, { true, true, {} })
  end)

  t.it("does not stop its predecessor if it cannot be loaded itself", function()
    local node, instance = new_instance()
    instance:converge(version(1))
    node.load_result = { false, "broken", "none" }
    instance:converge(version(2))
    expect_calls(node, "load 1", "load 2")
  end)

  t.it("is not retried if it is from release 0.4 and has invalid settings", function()
    local node, instance = new_instance()
    node.load_result = { false, "x is unknown", "none", true }
    local accepted = { version = 1, id = 1, state = "accepted", origin = "bundled:x" }
    for bundle, calls in pairs { [{ api = 1 }] = { "load 1", "load 1" }, [{}] = { "load 1" } } do
      bundle.path, bundle.files, bundle.config = "bundled:x", {}, {}
      node.replies.bundle, instance = mk.msgpack.encode(bundle), instance.new "app"
      for _ = 1, 2 do
        instance:converge(accepted)
        mk.task.sleep(1000)
      end
      expect_calls(node, table.unpack(calls))
    end
  end)

  t.it("is reported if its configuration refers to a missing variable", function()
    local node, instance = new_instance()
    node.replies.bundle = encode_bundle { key = { from_env = "MK_UNSET" } }
    instance:converge(version(1))
    t.match(
      node.problems.app_not_deployed,
      "config.key: the environment variable MK_UNSET does not exist"
    )
  end)
end)

t.describe("a participant", function()
  local function new_participant()
    local node, Participant, modules = load_module "manager.participant"
    local app = {
      current = version(1),
      candidate = version(2, "trial"),
      rollout = { id = 2, phase = "switching", trial_ms = 5000, timeout_ms = 15000, nodes = {} },
    }
    local participant = Participant.new(modules["manager.instance"].new "app")
    participant:step(app)
    expect_calls(node, "load 1")
    return node, participant, app
  end

  -- Returns a participant that has claimed version 2.
  local function claim()
    local node, participant, app = new_participant()
    function participant.send_once(_, _, _, args)
      app.rollout.nodes = { { id = "n2" }, { id = "n1", incarnation = args.incarnation } }
    end
    app.rollout.turn = "n1"
    participant:step(app)
    participant.send_once = nil
    return node, participant, app
  end

  t.it("repeats a request only until it is applied", function()
    local node, participant, app = new_participant()
    app.rollout.phase, node.is_partitioned = "planning", true
    node.status.peers =
      { { id = "n1", online = true }, { id = "n2" }, { id = "n3", online = true } }
    participant:step(app)
    node.is_partitioned = false
    for _ = 1, 2 do
      t.eq(participant:step(app), RETRY_MS)
    end
    expect_calls(node, "plan n3", "plan n3")
  end)

  t.it("declines if deployed apps are disabled", function()
    local node, participant, app = new_participant()
    node.state.deployed_apps, app.rollout.turn = false, true
    participant:step(app)
    app.rollout.nodes = { { id = "n1", state = "pending" } }
    participant:step(app)
    expect_calls(node, "unload", "decline")
  end)

  t.it(
    "runs the version for a second before it reports progress, and then sends heartbeats",
    function()
      local node, participant, app = claim()
      t.eq(participant:step(app), 1000)
      expect_calls(node, "load 2")
      mk.task.sleep(1000)
      t.eq(participant:step(app), 500, "the work is judged in between")
      mk.task.sleep(2700)
      t.eq(participant:step(app), 300)
      expect_calls(node, "report running")
      mk.task.sleep(300)
      node.is_partitioned = true
      t.eq(participant:step(app), RETRY_MS)
      node.is_partitioned, app.rollout.phase = false, "confirming"
      participant:step(app)
      expect_calls(node, "report running", "report confirmed")
    end
  )

  t.it("sends heartbeats while a slow load is in progress", function()
    local node, participant, app = claim()
    function participant.instance.load_candidate()
      mk.task.sleep(7000)
    end
    participant:step(app)
    mk.task.sleep(9000)
    expect_calls(node, "report loading", "report loading")
  end)

  t.it("repeats a load that could not be attempted", function()
    local node, participant, app = claim()
    node.load_results, node.apps.app = { { false } }, nil
    t.eq(participant:step(app), RETRY_MS)
    participant:step(app)
    expect_calls(node, "load 2", "load 2")
  end)

  t.it("rejects a version whose app stops during the trial", function()
    local node, participant, app = claim()
    participant:step(app)
    node.apps.app = nil
    participant:step(app)
    expect_calls(node, "load 2", "fail n1: the app was stopped during the trial", "load 1")
  end)

  t.it("truncates a long reason, and restores the accepted version without a quorum", function()
    local node, participant, app = claim()
    participant:step(app)
    node.apps.app.last_error, node.is_partitioned = ("x"):rep(9000), true
    participant:step(app)
    expect_calls(
      node,
      "load 2",
      "fail n1: " .. ("x"):rep(7996) .. " [truncated; see the node's log]",
      "load 1"
    )
  end)
end)

t.describe("the list of deployments", function()
  local function load_deployments()
    local node, step = load_module "manager.deployments"
    return node, function()
      return fakes.start(step)
    end
  end

  t.it("is read again after a failed query", function()
    local node, step = load_deployments()
    node.state.deployments = 1
    t.eq({ step(), node.is_caught_up }, { RETRY_MS })
    node.replies.list = {}
    t.eq({ step(), node.is_caught_up }, { nil, true })
  end)

  t.it("marks the node as caught up only after its apps have started", function()
    local node, step = load_deployments()
    step()
    node.state.deployments, node.replies.list = 1, { app = { current = version(1) } }
    t.eq({ step(), step(), node.is_caught_up }, { 0, RETRY_MS })
    t.eq(node.files[".mk-app-crashes"], "1")
    mk.task.sleep(1100)
    t.eq({ step(), node.is_caught_up, node.files[".mk-app-crashes"] }, { nil, true, "0" })
    for _, apps in ipairs { {}, node.replies.list } do
      node.state.deployments, node.replies.list = node.state.deployments + 1, apps
      step()
      mk.task.sleep(100)
    end
    expect_calls(node, "load 1", "unload", "load 1")
  end)
end)

t.describe("a local app", function()
  local function new_local_app(app)
    local node, step = load_module "manager.local_apps"
    node.configured.app, node.apps.app = { kind = "local" }, app
    return node, step
  end

  t.it("is saved once, after its main chunk has ended or has run for 6 s", function()
    local node, step = new_local_app { state = "running", serial = 1, content = 1 }
    t.eq(step(), 6000)
    mk.task.sleep(5000)
    t.eq({ step(), node.files }, { 1000, {} })
    node.apps.app.serial = 2
    t.eq(step(), 6000, "a restart starts the period again")
    node.apps.app.main_ended = true
    t.eq(step(), nil)
    t.eq(
      mk.msgpack.decode(node.files["saved/app"]),
      { api = 1, path = "good.lua", files = {}, content = 1 }
    )
    node.files = {}
    step()
    t.eq({ node.files, node.logged }, { {} })
  end)

  t.it("causes a warning until it can be saved", function()
    local node, step =
      new_local_app { state = "running", content = 1, serial = 1, main_ended = true }
    node.is_disk_full = true
    t.eq({ step(), step() }, { 1000, 1000 })
    t.match(node.problems.history_not_saved, "cannot save the fallback copy .*disk full")
    node.is_disk_full = false
    mk.task.sleep(1000)
    t.eq({ step(), node.problems, node.files["saved/app"] ~= nil }, { nil, {}, true })
  end)

  t.it("causes no warning after its removal", function()
    local node, step =
      new_local_app { state = "running", content = 1, serial = 1, main_ended = true }
    node.is_disk_full = true
    step()
    node.configured.app = nil
    t.eq({ step(), node.problems }, { nil, {} })
  end)

  for name, app in pairs {
    missing = false,
    starting = { state = "starting", main_ended = true, content = 1 },
    deployed = { kind = "deployed", state = "failed" },
  } do
    t.it("is neither saved nor retried while it is " .. name, function()
      local node, step = new_local_app(app or nil)
      t.eq({ step(), node.files, node.calls }, { nil, {}, {} })
    end)
  end

  t.it("does not run from a copy that release 0.4 has saved", function()
    local node, step = new_local_app { state = "failed", content = 1, failure = "broken" }
    node.files["saved/app"] = mk.msgpack.encode { path = "good.lua", content = 2, files = {} }
    step()
    expect_calls(node)
  end)

  t.it("runs from a saved copy whose settings have been renamed since", function()
    local node, step = new_local_app { state = "failed", content = 1, failure = "refused" }
    local config = mk.msgpack.encode { concurrency = 2 }
    node.files["saved/app"] =
      mk.msgpack.encode { api = 1, path = "bundled:cron", content = 1, files = {}, config = config }
    step()
    expect_calls(node, "load fallback")
    t.eq(mk.msgpack.decode(node.specs[1].config), { max_per_node = 2 })
  end)

  t.it("runs from its saved copy between retries, unless the copy is the same", function()
    for content, calls in ipairs { {}, { "load fallback" } } do
      local node, step = new_local_app { state = "failed", content = 1, failure = "broken" }
      node.files["saved/app"] =
        mk.msgpack.encode { api = 1, path = "a.lua", content = content, files = {} }
      t.eq({ step(), step() }, { 1000, 1000 })
      expect_calls(node, table.unpack(calls))
      t.eq(node.problems.app_fallback ~= nil, content == 2)
      mk.task.sleep(1000)
      step()
      expect_calls(node, "load local")
      t.eq(node.configured.app.restart, true)
    end
  end)
end)

t.describe("leadership", function()
  local function status(...)
    local apps = {}
    for i, name in ipairs { ... } do
      apps[i] = { app = name, kind = "local", state = "running", generation = 1 }
    end
    return {
      id = "n1",
      leader = "n1",
      role = "follower",
      problems = {},
      disk = {},
      apps = apps,
      wall_ms = 0,
    }
  end

  -- Returns a leader with one app and the loop's step function. The follower n2 has two apps.
  local function new_leader()
    local node, step = load_module "leadership"
    node.members = { { id = "n1", is_self = true }, { id = "n2" }, { id = "n3" } }
    for _, member in ipairs(node.members) do
      member.voter, member.online = true, true
    end
    node.replies = { status = status "a", n2 = status("a", "b"), n3 = status "a", list = {} }
    return node, step
  end

  local function run_for_3_s(step)
    for _ = 1, 3 do
      mk.task.sleep(step() or 1000)
    end
    step()
  end

  t.it("moves to the voter with the most additional apps", function()
    local node, step = new_leader()
    node.replies.n3 = status("a", "b", "c")
    node.replies.n3.problems = { { severity = "warning" } }
    run_for_3_s(step)
    expect_calls(node, "transfer n3")
    t.eq(node.logged, "transferring leadership")
  end)

  t.it("tries each voter once if the transfers fail", function()
    local node, step = new_leader()
    node.replies.n3 = status("a", "b")
    for _ = 1, 5 do
      run_for_3_s(step)
    end
    expect_calls(node, "transfer n2", "transfer n3")
  end)

  t.it("is not delayed by a voter that has refused it", function()
    local node, step = new_leader()
    node.accepts = false
    run_for_3_s(step)
    expect_calls(node)
    node.accepts = true
    run_for_3_s(step)
    expect_calls(node, "transfer n2")
  end)

  t.it("is reviewed with backoff", function()
    local node, step = new_leader()
    node.replies.n2 = status "a"
    mk.task.sleep(step())
    t.eq(step(), 2000)
    node.status.term = 2
    t.eq(step(), 1000, "a new term resets the backoff")
    mk.task.sleep(500)
    node.members[3].online = false
    t.eq(step(), 1000, "so does a change of the online voters")
  end)

  for obstacle, arrange in pairs {
    ["the other node has a critical problem"] = function(node)
      node.replies.n2.problems = { { severity = "critical" } }
    end,
    ["the other node has a full disk"] = function(node)
      node.replies.n2.disk.full = true
    end,
    ["the other node is a learner"] = function(node)
      node.members[2].voter = false
    end,
    ["the other node is offline"] = function(node)
      node.members[2].online = false
    end,
    ["the other node follows another leader"] = function(node)
      node.replies.n2.leader = "n3"
    end,
    ["the other node does not respond"] = function(node)
      node.replies.n2 = nil
    end,
    ["the other node lacks an app"] = function(node)
      node.replies.n2 = status("b", "c")
    end,
    ["the additional app has failed"] = function(node)
      node.replies.n2.apps[2].state = "failed"
    end,
    ["the additional app is an eval"] = function(node)
      node.replies.n2.apps[2].kind = "eval"
    end,
    ["the additional app was removed"] = function(node)
      node.replies.n2.apps[2].kind = "deployed"
    end,
    ["the status of this node is unavailable"] = function(node)
      node.replies.status = nil
    end,
    ["the deployments are unknown"] = function(node)
      node.state.deployments, node.replies.list = 1, nil
    end,
    ["this node is not a ready leader"] = function(node)
      node.status.leader_ready = false
    end,
    ["this node has just lost leadership"] = function(node)
      node.is_leader = false
    end,
    ["the additional app keeps restarting"] = function(node)
      local app = node.replies.n2.apps[2]
      mk.timer.after(2500, function()
        app.generation = 2
      end)
    end,
    ["the difference disappears within 2 s"] = function(node)
      mk.timer.after(2500, function()
        node.replies.status = status("a", "b")
      end)
    end,
  } do
    t.it("stays if " .. obstacle, function()
      local node, step = new_leader()
      arrange(node)
      run_for_3_s(step)
      expect_calls(node)
    end)
  end
end)
