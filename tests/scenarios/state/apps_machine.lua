-- The mk.apps state machine, driven by tables of commands. lua/moonkeeper/apps/README.md has the
-- protocol.
local start_machine = require "lib.machine"
local t = require "moonkeeper.test"

t.requires "sim"

local TRIAL_MS, TIMEOUT_MS = 400, 1000

local function deploy_args(overrides)
  local args = {
    name = "app",
    bundle = "one",
    hash = "h",
    origin = "o",
    trial_ms = TRIAL_MS,
    timeout_ms = TIMEOUT_MS,
  }
  for name, value in pairs(overrides or {}) do
    args[name] = value
  end
  return args
end

local function history(m, name)
  return t.ok(m:query("history", { name = name or "app" }))
end

-- Returns the phase and the states of the nodes, or the outcome of the latest rollout.
local function summarize(m, name)
  local app = history(m, name)
  local latest = app.versions[#app.versions]
  if not app.rollout then
    return latest.failure and "failed: " .. latest.failure or latest.state
  end
  local words = { app.rollout.phase }
  for _, node in ipairs(app.rollout.nodes) do
    words[#words + 1] = node.id .. "=" .. node.state
  end
  return table.concat(words, " ")
end

-- Converts the words of a step to a command and its arguments.
local commands = {}
function commands.plan(...)
  return "plan", { nodes = { ... } }
end
function commands.claim(node)
  return "claim", { node = node, incarnation = "process" }
end
function commands.decline(node)
  return "decline", { node = node }
end
function commands.fail(reason)
  return "fail", { reason = reason }
end
for _, state in ipairs { "loading", "running", "confirmed" } do
  commands[state] = function(node)
    return "report", { node = node, state = state }
  end
end

-- Performs comma-separated steps, such as "claim a, wait 100, running a", for the rollout with this
-- ID.
local function perform(m, id, steps)
  for step in steps:gmatch "[^,]+" do
    local words = {}
    for word in step:gmatch "%S+" do
      words[#words + 1] = word
    end
    if words[1] == "wait" then
      m.cluster:run_for(tonumber(words[2]))
    else
      local command, args = commands[words[1]](table.unpack(words, 2))
      args.name, args.id = "app", id
      t.eq({ m:propose(command, args) }, { true }, step)
    end
  end
end

local function roll_out(m, bundle)
  local deployed = t.ok(m:propose("deploy", deploy_args { bundle = bundle }))
  perform(m, deployed.id, "plan a, claim a, confirmed a")
  return deployed
end

-- Each row has steps and the summary that follows them.
local ROLLOUTS = {
  ["passes through all phases"] = {
    { "", "planning" },
    { "plan a b", "switching a=pending b=pending" },
    { "claim a", "switching a=loading b=pending" },
    { "running a, claim b", "switching a=running b=loading" },
    { "running b, wait 300", "trial a=running b=running" },
    { "wait 200", "confirming a=running b=running" },
    { "confirmed b", "confirming a=running b=confirmed" },
    { "confirmed a", "accepted" },
  },
  ["keeps the first plan"] = {
    { "plan a b, plan c", "switching a=pending b=pending" },
  },
  ["ignores a claim during planning"] = {
    { "claim a", "planning" },
  },
  ["ignores a claim out of turn"] = {
    { "plan a b, claim b, claim c", "switching a=pending b=pending" },
    { "claim a, claim b", "switching a=loading b=pending" },
  },
  ["ignores a claim during confirmation"] = {
    { "plan a, claim a, running a, wait 500, claim b", "confirming a=running" },
  },
  ["ignores a second claim of a node"] = {
    { "plan a, claim a, running a, claim a", "trial a=running" },
  },
  ["skips a node that does not claim its turn"] = {
    { "plan a b, wait 900", "switching a=pending b=pending" },
    { "wait 200", "switching a=skipped b=pending" },
    { "claim b, running b, wait 500, confirmed b", "accepted" },
  },
  ["skips a node that declines"] = {
    { "plan a b, decline b, decline c", "switching a=pending b=skipped" },
    { "claim a, decline a", "switching a=loading b=skipped" },
  },
  ["fails if all nodes decline"] = {
    { "plan a, decline a", "failed: no reachable node accepts deployed apps" },
  },
  ["fails if no node proposes a plan"] = {
    { "wait 900", "planning" },
    { "wait 200", "failed: no reachable node accepts deployed apps" },
  },
  ["restarts the trial for a node that switches late"] = {
    { "plan a b, decline a, claim b, running b, wait 300", "trial a=skipped b=running" },
    { "claim a, claim c, wait 200", "switching a=loading b=running" },
    { "running a, claim c, running c, wait 300", "trial a=running b=running c=running" },
  },
  ["ignores reports of a node without a claim"] = {
    { "plan a b, running a, confirmed c", "switching a=pending b=pending" },
  },
  ["ignores outdated reports"] = {
    { "plan a b, claim a, running a, loading a", "switching a=running b=pending" },
    { "claim b, running b, wait 500, confirmed a, running a", "confirming a=confirmed b=running" },
    { "wait 300, running b, wait 900", "confirming a=confirmed b=running" },
  },
  ["fails if the heartbeats of a node stop"] = {
    { "plan a b, claim a, wait 900, loading a, wait 900", "switching a=loading b=pending" },
    { "wait 200", "failed: a: the node stopped responding during the trial" },
  },
  ["fails if a node never reports after its claim"] = {
    { "plan a, claim a, wait 1100", "failed: a: the node stopped responding during the trial" },
  },
  ["ignores commands after it has failed"] = {
    { "plan a, claim a, fail broken, confirmed a, fail again", "failed: broken" },
  },
}

t.describe("a rollout", function()
  for name, rows in pairs(ROLLOUTS) do
    t.it(name, function()
      local m <close> = start_machine "apps.sm.lua"
      local id = t.ok(m:propose("deploy", deploy_args())).id
      for _, row in ipairs(rows) do
        perform(m, id, row[1])
        t.eq(summarize(m), row[2], "after " .. row[1])
      end
      t.eq(
        history(m).current ~= nil,
        summarize(m) == "accepted",
        "only an accepted version is current"
      )
    end)
  end

  t.it("ignores the commands of an earlier rollout", function()
    local m <close> = start_machine "apps.sm.lua"
    local earlier = roll_out(m, "one")
    t.ok(m:propose("deploy", deploy_args { bundle = "two" }))
    perform(m, earlier.id, "fail late")
    t.eq(summarize(m), "planning")
  end)

  t.it("expires independently of other rollouts", function()
    local m <close> = start_machine "apps.sm.lua"
    for name, timeout_ms in pairs { a = 900, b = 300, c = 600 } do
      t.ok(m:propose("deploy", deploy_args { name = name, timeout_ms = timeout_ms }))
    end
    for _, expected in ipairs { "abc", "ac", "a", "" } do
      local waiting = ""
      for name, app in pairs(t.ok(m:query "list")) do
        waiting = waiting .. (app.rollout and name or "")
      end
      t.eq(waiting, expected)
      m.cluster:run_for(330)
    end
  end)

  t.it("can end, and be rolled back, when the state exceeds its quota", function()
    local m <close> = start_machine "apps.sm.lua"
    local id = t.ok(m:propose("deploy", deploy_args { bundle = ("x"):rep(100000) })).id
    t.ok(m:propose("deploy", deploy_args { name = "expires" }))
    t.ok(m:propose("deploy", deploy_args { name = "canceled" }))
    t.ok(m.cluster:propose("mk.quota", "set", { bytes = 65536 }))
    t.eq(m:propose("rollback", { name = "canceled" }), { canceled = 1 })
    perform(m, id, "plan a, claim a, confirmed a, wait 1100")
    t.eq(summarize(m), "accepted")
    t.match(summarize(m, "expires"), "^failed")
  end)
end)

t.describe("the versions of an app", function()
  t.it("are limited to ten, and include the current one and its predecessor", function()
    local m <close> = start_machine "apps.sm.lua"
    local first = roll_out(m, "one")
    roll_out(m, "two")
    local third = roll_out(m, "three")
    for i = 4, 12 do
      perform(
        m,
        t.ok(m:propose("deploy", deploy_args { bundle = "broken" .. i })).id,
        "fail broken"
      )
    end
    local numbers = {}
    for i, version in ipairs(history(m).versions) do
      numbers[i] = version.version
    end
    t.eq(numbers, { 2, 3, 5, 6, 7, 8, 9, 10, 11, 12 })
    t.err("not_found", m:query("bundle", { id = first.id }))
    t.eq(m:query("bundle", { id = third.id }), "three")
  end)

  t.it("can be restored only if they were accepted", function()
    local m <close> = start_machine "apps.sm.lua"
    local first = roll_out(m, "one")
    t.eq(m:propose("deploy", deploy_args()), { version = 1, id = first.id, unchanged = true })
    m:rejects("not_found", "no earlier version", "rollback", { name = "app" })
    roll_out(m, "two")
    t.ok(m:propose("deploy", deploy_args { bundle = "three" }))
    t.eq(m:propose("rollback", { name = "app", version = 1 }), { version = 1, canceled = 3 })
    t.eq(summarize(m), "failed: an administrator canceled the rollout")
    m:rejects(
      "not_found",
      "version 3 did not pass its trial",
      "rollback",
      { name = "app", version = 3 }
    )
    m:rejects("not_found", "version 4 is not stored", "rollback", { name = "app", version = 4 })
    t.eq(m:propose("rollback", { name = "app", version = 2 }), { version = 2 })
    t.eq(m:propose("rollback", { name = "app" }), { version = 1 })
  end)

  t.it("survive a removal and failed deployments", function()
    local m <close> = start_machine "apps.sm.lua"
    roll_out(m, "one")
    local id = t.ok(m:propose("deploy", deploy_args { bundle = "two" })).id
    t.eq(
      m:propose("deploy", deploy_args { bundle = "two" }),
      { version = 2, id = id, joined = true }
    )
    t.eq(m:propose("remove", { name = "app", keep = true }), { name = "app" })
    t.eq(m:propose("remove", { name = "app", keep = true }), { name = "app", unchanged = true })
    t.eq(m:query "list", {})
    t.eq(summarize(m), "failed: the app was removed during the rollout")
    for _ = 1, 10 do
      t.ok(m:propose("deploy", deploy_args()))
      t.ok(t.ok(m:query "list").app.rollout)
      t.ok(m:propose("rollback", { name = "app" }))
    end
    t.eq(m:propose("rollback", { name = "app" }), { version = 1 })
    t.eq(m:propose("rollback", { name = "app", version = 1 }), { version = 1, unchanged = true })
  end)

  t.it("are kept for the last eight removed apps, unless new apps need the room", function()
    local m <close> = start_machine "apps.sm.lua"
    local function add(name)
      local id = t.ok(m:propose("deploy", deploy_args { name = name })).id
      t.ok(m:propose("plan", { name = name, id = id, nodes = { "a" } }))
      t.ok(m:propose("claim", { name = name, id = id, node = "a", incarnation = "1" }))
      t.ok(m:propose("report", { name = name, id = id, node = "a", state = "confirmed" }))
    end
    for i = 1, 64 do
      add("app" .. i)
    end
    for i = 9, 1, -1 do
      t.ok(m:propose("remove", { name = "app" .. i, keep = true }))
    end
    t.err("not_found", m:query("history", { name = "app9" }))
    add "new"
    t.ok(m:query("history", { name = "app8" }))
    add "newer"
    t.err("not_found", m:query("history", { name = "app8" }))
    t.eq(m:propose("rollback", { name = "app7" }), { version = 1 })
  end)

  t.it("are deleted with the app, which also ends its rollout", function()
    local m <close> = start_machine "apps.sm.lua"
    local first = roll_out(m, "one")
    t.ok(m:propose("deploy", deploy_args { bundle = "two" }))
    t.eq(m:propose("remove", { name = "app" }), { name = "app" })
    t.err("not_found", m:query("bundle", { id = first.id }))
    m:rejects("not_found", "not deployed", "remove", { name = "app" })
    t.eq(roll_out(m, "one").version, 1)
  end)
end)

t.describe("mk.apps", function()
  t.it("rejects invalid arguments", function()
    local m <close> = start_machine "apps.sm.lua"
    for _, case in ipairs {
      { "invalid app name", { name = "eval" } },
      { "invalid app name", { name = "a/b" } },
      { "app name must be a string", { name = 7 } },
      { "1 to 63 bytes", { name = ("a"):rep(64) } },
      { "bundle must be", { bundle = "" } },
      { "hash must be", { hash = ("a"):rep(17) } },
      { "trial period must be", { trial_ms = -1 } },
      { "trial period must be", { trial_ms = 0.5 } },
      { "timeout_ms must be", { timeout_ms = 24 * 3600 * 1000 + 1 } },
      { "typo", { typo = 1 } },
    } do
      m:rejects("rejected", case[1], "deploy", deploy_args(case[2]))
    end
    local id, nodes = t.ok(m:propose("deploy", deploy_args())).id, {}
    for i = 1, 65 do
      nodes[i] = "n" .. i
    end
    m:rejects("rejected", "at most 64 nodes", "plan", { name = "app", id = id, nodes = nodes })
    m:rejects(
      "rejected",
      "state must be",
      "report",
      { name = "app", id = id, node = "a", state = "up" }
    )
    for _, command in ipairs { "fail", "rollback", "remove" } do
      m:rejects("rejected", "typo", command, { name = "app", typo = 1 })
    end
    t.err("rejected", m:query("history", { name = "app", typo = 1 }))
    t.err("rejected", m:query("bundle", { id = id, typo = 1 }))
  end)

  t.it("limits the number of rollouts and apps", function()
    local m <close> = start_machine "apps.sm.lua"
    for i = 1, 64 do
      t.ok(m:propose("deploy", deploy_args { name = "app" .. i }))
      if i > 7 and i < 64 then
        t.ok(m:propose("rollback", { name = "app" .. i }))
      end
    end
    m:rejects("conflict", "8 rollouts are in progress", "deploy", deploy_args())
    t.ok(m:propose("rollback", { name = "app1" }))
    m:rejects("rejected", "more than 64 apps", "deploy", deploy_args())
  end)
end)

t.it("bundles of the maximum size stay within the instruction limit", function()
  local m <close> = start_machine "apps.sm.lua"
  for _, letter in ipairs { "a", "b" } do -- The second bundle is compared with the first.
    local bundle = letter:rep(1536 * 1024)
    local id = t.ok(m:propose("deploy", deploy_args { bundle = bundle, trial_ms = 0 })).id
    t.ok(t.ok(m:query("bundle", { id = id })) == bundle)
    t.ok(m:propose("plan", { name = "app", id = id, nodes = { "n1" } }))
    t.ok(m:propose("claim", { name = "app", id = id, node = "n1", incarnation = "1" }))
    t.ok(m:propose("report", { name = "app", id = id, node = "n1", state = "running" }))
    m.cluster:run_until(function()
      return history(m).rollout.phase == "confirming"
    end, TIMEOUT_MS)
    t.ok(m:propose("report", { name = "app", id = id, node = "n1", state = "confirmed" }))
    t.eq(summarize(m), "accepted")
  end
end)
