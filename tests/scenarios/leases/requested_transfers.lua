-- The pace of mk.raft.transfer_leadership, and the warning frequent_elections.
local t = require "moonkeeper.test"

t.requires "sim"

local SCRIPTS, LONG = "tests/scenarios/scripts/", { seeds = 2, timeout_ms = 1800000 }

local c, counted_term

-- Starts a cluster that n1 leads.
local function start(options)
  c = t.cluster(options or {})
  c:start()
  c:run_for(1000)
  t.ok(c:transfer(1))
  counted_term = c:wait_leader():term()
end

local function deploy(config, name)
  t.ok(c:deploy(name or "resigner", SCRIPTS .. "resigner.lua", { config = config, trial_ms = 0 }))
end

-- Runs the cluster, and returns the number of elections since the previous call.
local function count_elections(for_ms)
  c:run_for(for_ms)
  local previous = counted_term
  counted_term = c:wait_leader():term()
  return counted_term - previous
end

local function find_warning(node)
  for _, problem in ipairs(t.ok((node or c:wait_leader()):status()).problems) do
    if problem.code == "frequent_elections" then
      return problem.cause
    end
  end
end

local function find_last_refusal()
  local events = c:events { name = "resigner.refused" }
  local refusal = events[#events].payload
  return refusal.code .. ": " .. refusal.message
end

t.describe("a script's transfer", function()
  t.it("tries each voter at once, and is then refused with a warning", function()
    start()
    deploy {}
    t.eq(count_elections(5000), 2)
    t.match(find_last_refusal(), "^rejected: .*n1 has recently given it up; try again in %d s")
    t.match(find_warning(), "the app resigner has asked")
    t.ok(c:leader():eval "return mk.raft.transfer_leadership()", "an operator's transfer")
  end)

  t.it("backs off until the next deployment [slow]", function()
    start()
    deploy {}
    t.eq(count_elections(9000), 2)
    for _, wait_ms in ipairs { 30000, 90000, 270000, 30000 } do
      t.eq(count_elections(10000), 1)
      t.eq(count_elections(wait_ms - 10000), 0)
    end
    t.match(find_warning(c:node(c:leader().id % 3 + 1)), "caused elections: resigner")
    deploy { keeper = "none" }
    t.eq({ count_elections(8000), count_elections(8000) }, { 0, 1 })
  end, LONG)

  t.it("is not delayed by the backoff of another app [slow]", function()
    start()
    deploy {}
    t.eq(count_elections(60000), 4)
    deploy({}, "other")
    t.eq(count_elections(5000), 1)
  end, LONG)

  t.it("reaches the only good voter of seven at once [slow]", function()
    start { n = 7 }
    deploy { keeper = "n7" }
    t.le(count_elections(9000), 6)
    t.eq({ c:leader().id, find_warning() }, { 7 })
  end, LONG)

  t.it("backs off if all nodes take the leadership [slow]", function()
    start()
    deploy { takes = true }
    t.le(count_elections(60000), 4)
  end, LONG)

  t.it("returns at once to a leader that has only been displaced [slow]", function()
    start { n = 2 }
    deploy({ takes = true, preferred = "n2" }, "taker")
    t.eq(count_elections(2000), 1)
    deploy { keeper = "n1" }
    t.eq({ count_elections(4000), c:leader().id }, { 1, 1 })
  end, LONG)

  t.it("always returns to a preferred node [slow]", function()
    start()
    deploy { preferred = "n1" }
    for i = 1, 6 do
      t.ok(c:transfer(2 + i % 2))
      t.eq({ count_elections(2500), c:leader().id }, { 2, 1 })
    end
  end, LONG)

  t.it("waits for the end of the preferred node's drain [slow]", function()
    start()
    deploy { preferred = "n1" }
    t.ok(c:drain(1))
    t.eq(count_elections(15000), 1)
    t.match(find_last_refusal(), "n1 is draining")
    t.ok(c:undrain(1))
    t.eq({ count_elections(2500), c:leader().id }, { 1, 1 })
  end, LONG)

  t.it("spares other work while the preferred node stops, is down or is removed [slow]", function()
    start()
    c:program "work"
    deploy { preferred = "n1", shutdown_ms = 3000 }
    local config = { programs = { { name = "work", argv = { "work" } } } }
    t.ok(c:deploy("leader", "bundled:leader", { config = config, trial_ms = 0 }))
    c:run_for(1000)
    c:stop(1)
    t.eq(count_elections(5000), 1)
    t.match(find_last_refusal(), "^rejected: .*n1 is unreachable")
    t.ok(c:remove(1))
    c:run_for(4000)
    t.match(find_last_refusal(), "^not_found: .*no such voter")
    t.eq(#c:programs "work", 2)
  end, LONG)

  t.it("is refused if the target is a witness [slow]", function()
    start()
    local record = { state = "witness" }
    t.ok(c:propose("kv", "set", { key = "mk.control/node/n3/witness", value = record }))
    deploy { preferred = "n3" }
    t.eq(count_elections(3000), 0)
    t.match(find_last_refusal(), "n3 is a witness")
  end, LONG)

  t.it("is refused if the target has a full disk [slow]", function()
    start()
    deploy { preferred = "n1" }
    c:disk(1, "full")
    c:run_until(function()
      c:propose("kv", "set", { key = "filler", value = ("x"):rep(30000) }, { timeout_ms = 100 })
      return t.ok(c:node(1):status()).disk.full
    end, 60000, "the preallocated log is used up")
    t.eq(count_elections(15000), 1)
    t.match(find_last_refusal(), "n1 has a full disk; choose another voter")
  end, LONG)

  t.it("backs off while the preferred node has a wrong clock [slow]", function()
    start()
    deploy { preferred = "n1" }
    c:set_wall(1, 1000)
    t.eq(count_elections(30000), 3)
  end, LONG)

  t.it("backs off while an app is down on the preferred node [slow]", function()
    start()
    c:allow_errors()
    deploy { preferred = "n1" }
    t.ok(c:deploy("app", SCRIPTS .. "needs_host.lua", { trial_ms = 0 }))
    t.ok(c:propose("kv", "set", { key = "broken/app/n1", value = true }))
    t.le(count_elections(100000), 5)
  end, LONG)
end)

t.describe("the warning of frequent elections [slow]", function()
  t.it("has any cause, and ends after ten minutes", function()
    start()
    for i = 1, 5 do
      t.ok(c:transfer(1 + i % 2))
      c:run_for(1000)
    end
    t.match(find_warning(c:node(3)), "changed frequently in the last 10 minutes$")
    c:run_for(610000)
    t.eq(find_warning(c:node(3)), nil)
  end, LONG)

  t.it("survives the crashes of the leaders", function()
    start()
    for _ = 1, 6 do
      local id = c:wait_leader().id
      c:crash(id)
      c:wait_leader()
      c:restart(id)
      c:run_for(3000)
    end
    for _, node in ipairs(c:nodes()) do
      t.match(find_warning(node), "changed frequently")
    end
  end, LONG)

  t.it("is absent in a rolling restart that always stops the leader", function()
    start { n = 7 }
    for _ = 1, 7 do
      local id = c:wait_leader().id
      t.ok(c:transfer(id % 7 + 1))
      c:stop(id)
      c:restart(id)
      c:run_for(2000)
      for _, node in ipairs(c:nodes()) do
        t.eq(find_warning(node), nil)
      end
    end
  end, LONG)
end)

for fault, inject in pairs {
  stopped = function()
    c:stop(3)
  end,
  ["cut off"] = function()
    c:isolate(3)
  end,
} do
  t.it("an operator's transfer to a node that is " .. fault .. " stops no work", function()
    start()
    c:program "work"
    local config = { programs = { { name = "work", argv = { "work" } } } }
    t.ok(c:deploy("leader", "bundled:leader", { config = config, trial_ms = 0 }))
    inject()
    c:run_for(6000)
    local _, err = c:transfer(3)
    t.match(err.message, "n3 is unreachable")
    c:run_for(2000)
    t.eq(#c:programs "work", 1)
  end)
end
