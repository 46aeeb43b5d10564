-- A call for an event that says that this node leads starts only while mk.raft.is_leader() is true.
local t = require "moonkeeper.test"
local apps = require "lib.apps"

local SCRIPT = "tests/scenarios/scripts/promotion_reporter.lua"
local SIM = { modes = { "sim" }, seeds = 5 }
local PROMOTIONS = { "role_change true", "leader_elected true", "leader_ready true" }

-- Starts a cluster, and returns it with a function that takes the reports of a node.
local function start(app, n, is_refused)
  local reports = {}
  local c = app.start({ n = n }, nil, function(cluster)
    cluster:http_server("http://proxy.example/", function(node, request)
      reports[node.id] = reports[node.id] or {}
      table.insert(reports[node.id], request.body)
      return { status = is_refused and 503 or 200 }
    end)
  end)
  c:run_for(1000)
  reports = {}
  return c,
    function(id)
      local taken = reports[id] or {}
      reports[id] = nil
      return taken
    end
end

t.describe("a hook for a promotion", function()
  apps.it("sees a leader after a transfer and after a crash, in order", SCRIPT, function(app)
    local c <close>, take = start(app, 3)
    local old = c:wait_leader()
    t.ok(c:transfer())
    c:run_for(1000)
    local leader = c:wait_leader()
    t.eq(take(leader.id), PROMOTIONS)
    take(old.id)
    c:crash(leader.id)
    local successor = c:wait_leader()
    c:run_for(1000)
    t.eq(take(successor.id), PROMOTIONS)
  end, SIM)

  t.it("sees a leader when a single node restarts", function()
    local c <close>, take = start(apps.configured(SCRIPT), 1)
    c:crash(1)
    c:restart(1)
    c:run_for(5000)
    t.eq(take(1), { "step_down false", table.unpack(PROMOTIONS) })
  end, SIM)

  t.it("is skipped if the node never becomes ready, and then delays nothing", function()
    local c <close>, take = start(apps.configured(SCRIPT), 3)
    local old = c:wait_leader()
    local new = c:node(old.id % 3 + 1)
    c:delay(old.id, new.id, 50, 50)
    c:delay(new.id % 3 + 1, new.id, 50, 50)
    c:crash(old.id)
    local winner
    c:run_until(function()
      for _, node in ipairs(c:nodes()) do
        winner = node:is_running() and node:role() == "leader" and node or winner
      end
      return winner
    end, 10000, "a node wins the election")
    c:isolate(winner.id)
    c:run_for(10000)
    t.eq(take(winner.id), { "step_down false" })
  end, SIM)

  t.it("is not repeated while the lease has run out", function()
    local c <close>, take = start(apps.configured(SCRIPT), 3, true)
    c:allow_errors "503"
    for cut_ms = 400, 1600, 100 do
      t.ok(c:transfer())
      local leader = c:wait_leader()
      c:isolate(leader.id)
      c:run_for(cut_ms)
      c:heal()
      c:run_for(2000)
      for _, report in ipairs(take(leader.id)) do
        t.ok(report == "step_down false" or report:find " true$", report)
      end
    end
  end, { modes = { "sim" }, timeout_ms = 300000 })
end)
