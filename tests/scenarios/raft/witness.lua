-- A witness votes, but runs no work and does not remain the leader.
local t = require "moonkeeper.test"

t.requires "sim"

local WITNESS = 3
local CONFIG = { workers = { { name = "free", argv = { "free" } } } }
local PROGRAMS = { programs = { { name = "bound", argv = { "bound" } } } }

local c

local function set_witness(state, id)
  local key = ("mk.control/node/n%d/witness"):format(id or WITNESS)
  t.ok(c:propose("kv", "set", { key = key, value = { state = state } }))
end

local function wait_for_work_on(id)
  c:run_until(function()
    c:run_for(100)
    local count = 0
    for _, run in ipairs(c:programs()) do
      t.ne(run.node, WITNESS)
      if run.node == id and not run.ended_ms then
        count = count + 1
      end
    end
    return count == 2
  end, 20000)
end

local function count_loads()
  return #c:events { name = "reload", node = WITNESS }
end

t.before_each(function()
  c = t.cluster {}
  c:program "bound"
  c:program "free"
  c:start()
  c:run_for(1000)
  set_witness "witness"
  t.ok(c:deploy("leader", "bundled:leader", { config = PROGRAMS, trial_ms = 0 }))
  t.ok(c:deploy("worker", "bundled:worker", { config = CONFIG, trial_ms = 0 }))
end)

t.it("lets the work move between two servers [slow]", function()
  t.ok(c:drain(1))
  wait_for_work_on(2)
  t.ok(c:undrain(1))
  c:crash(2, { host = true })
  wait_for_work_on(1)
end, { seeds = 5 })

t.it("hands the leadership to a draining server if there is no other [slow]", function()
  t.ok(c:drain(1))
  t.ok(c:transfer(WITNESS))
  c:crash(2)
  c:run_for(5000)
  t.eq(c:leader().id, 1)
end)

t.it("hands the leadership to a server with a failed app if there is no other", function()
  c:allow_errors "cannot start"
  c:reload(1, { scripts = { "tests/scenarios/scripts/fails_late.lua" } })
  c:run_for(1000)
  t.ok(c:transfer(WITNESS))
  c:crash(2)
  c:run_for(5000)
  t.eq(c:leader().id, 1)
end)

t.it("loads no app after a restart of the cluster, until it stops being a witness", function()
  for id = 1, 3 do
    c:crash(id, { host = true })
  end
  c:start()
  c:run_for(10000)
  t.ne(c:leader().id, WITNESS)
  t.eq({ count_loads(), t.ok(c:node(WITNESS):status()).deployed_apps }, { 0, false })
  set_witness(nil)
  c:run_until(function()
    return count_loads() == 2
  end, 2000)
  set_witness "witness"
  c:run_until(function()
    return #t.ok(c:node(WITNESS):status()).apps == 0
  end, 5000)
end, { seeds = 5 })

t.it("reports an error if it has to remain the leader [slow]", function()
  t.ok(c:transfer(WITNESS))
  c:drop(WITNESS, nil, 1, { type = "timeout_now" })
  local function has_error()
    c:run_for(500)
    for _, problem in ipairs(t.ok(c:node(WITNESS):status()).problems) do
      if problem.code == "witness_leads" then
        return true
      end
    end
  end
  c:run_until(has_error, 20000)
  c:heal()
  c:run_until(function()
    return not has_error()
  end, 20000)
end)

t.it("is not chosen as the successor of a draining leader [slow]", function()
  t.ok(c:remove_app "leader")
  t.ok(c:remove_app "worker")
  t.ok(c:drain(2))
  local term = c:wait_leader():term()
  t.err("timeout", c:drain(1, 5000))
  t.eq(c:leader():term(), term)
end)

t.it("holds no singleton of a local app [slow]", function()
  c:program "own"
  t.ok(c:reload(WITNESS, {
    scripts = { { script = "bundled:worker", name = "own" } },
    config = { prefix = "own", workers = { { name = "own", argv = { "own" } } } },
  }))
  c:run_for(10000)
  t.eq(c:programs "own", {})
  set_witness(nil)
  c:run_until(function()
    return c:programs "own"[1]
  end, 10000)
end)

t.it("starts no leader-only work of a local app, even right after a restart [slow]", function()
  c:close()
  c = t.cluster { scripts = { "tests/scenarios/scripts/leaker.lua" }, config = { leak = "none" } }
  c:program "beat"
  c:start()
  c:run_for(2000)
  for id = 1, 3 do
    set_witness("witness", id)
  end
  c:run_for(1000)
  local starts = #c:programs()
  for id = 1, 3 do
    c:crash(id, { host = true })
  end
  c:start()
  c:run_for(5000)
  t.eq(#c:programs(), starts)
  set_witness(nil, c:leader().id)
  c:run_until(function()
    return #c:programs() > starts
  end, 1000)
end)
