-- Leader-only work waits for its app's cleanup commands on earlier leaders.
local source_app = require "lib.source_app"
local t = require "moonkeeper.test"

t.requires "sim"

local LONG = { timeout_ms = 200000 }
local ROLE = [[
  mk.while_leader("role", function()
    mk.exec.run { "promote" }
    %s
    idle()
  end)]]
local DEFER = 'mk.exec.defer({ "demote" }, { timeout_ms = 3000 })'
local LIMIT_MS = 4900 -- the timeout, a margin of 1 s, and the allowance for clock drift

-- Returns a cluster and its leader. The program "promote" precedes all cleanup commands, and thus
-- shows when the function starts.
local function start(body, demote)
  local programs = { promote = { run_ms = 1 }, demote = demote or { run_ms = 2000 } }
  local c = source_app.start(ROLE:format(body), programs, 3)
  return c, c:wait_leader().id
end

local function wait_promotion(c, nth)
  return c:run_until(function()
    return c:programs("promote")[nth]
  end, 60000, "promotion " .. nth)
end

local function wait_successor(c, id)
  return c:wait_leader(5000, { among = { id % 3 + 1, (id + 1) % 3 + 1 } })
end

local function check_follows_demotions(c, id, count)
  local promotion = wait_promotion(c, 2)
  c:run_for(20000) -- A late demotion must show.
  local demotions = c:programs "demote"
  t.ge(#demotions, count)
  for _, run in ipairs(demotions) do
    t.eq(run.node, id)
    t.le(run.ended_ms or math.huge, promotion.started_ms, "the end of a demotion")
  end
end

local function count_records(c)
  return #t.ok(c:query("kv", "list", { prefix = "lock/singleton/mk.cleanup/" })).items
end

t.it("status names the wait after a host failure, and the next failover is fast again", function()
  local c <close>, id = start(DEFER, { run_ms = 10 })
  c:crash(id, { host = true })
  local successor, elected_ms = wait_successor(c, id), c:now_ms()
  c:run_for(2000)
  local causes = {}
  for _, problem in ipairs(t.ok(successor:status()).problems) do
    causes[#causes + 1] = problem.cause
  end
  local cause = "role waits for the cleanup commands on n%d, at most until 5 s after the election"
  t.match(table.concat(causes, "\n"), cause:format(id))
  local waited_ms = wait_promotion(c, 2).started_ms - elected_ms
  t.ok(waited_ms > 3000 and waited_ms < LIMIT_MS + 200, ("waited for %s ms"):format(waited_ms))
  c:restart(id)
  c:run_for(2000)
  t.eq({ t.ok(successor:status()).problems, count_records(c) }, { {}, 1 })
  local crashed_ms = c:now_ms()
  c:crash(successor.id)
  t.lt(wait_promotion(c, 3).started_ms - crashed_ms, 200)
end)

for fault, limit_ms in pairs { crash = 50, isolate = 2500 } do
  t.it(
    ("the work of an app without cleanup commands does not wait after c:%s"):format(fault),
    function()
      local script = "tests/scenarios/scripts/source.lua"
      local c <close> = t.cluster {
        scripts = {
          { name = "plain", script = script, config = { source = ROLE:format "" } },
          { name = "other", script = "tests/scenarios/scripts/promoter.lua" },
        },
      }
      c:program("promote", { run_ms = 1 })
      c:program "work"
      c:program("undo", { run_ms = 8000 })
      c:start()
      local id = c:wait_leader().id
      c:run_for(500)
      local failed_ms = c:now_ms()
      c[fault](c, id)
      t.lt(wait_promotion(c, 2).started_ms - failed_ms, limit_ms)
    end
  )
end

for _, fault in ipairs { "crash", "pause", "isolate" } do
  t.describe(("after c:%s, the work waits [slow]"):format(fault), function()
    t.it("for commands that several tasks have registered at once", function()
      local body = "mk.task.map({ 1, 2, 3, 4 }, 4, function() " .. DEFER .. " end)"
      local c <close>, id = start(body, { run_ms = 2900 })
      c[fault](c, id)
      check_follows_demotions(c, id, 4)
    end, LONG)

    t.it("for a command that fails late and then hangs", function()
      local attempts = 0
      local c <close>, id = start(DEFER, function()
        attempts = attempts + 1
        return { run_ms = attempts == 1 and 2800 or math.huge, code = 1 }
      end)
      c[fault](c, id)
      check_follows_demotions(c, id, 2)
    end, LONG)

    t.it("for the command of a lock within the work", function()
      local body = 'mk.lock.with("x", function() mk.exec.defer { "demote" } idle() end)'
      local c <close>, id = start(body, { run_ms = 1500 })
      c[fault](c, id)
      check_follows_demotions(c, id, 1)
    end, LONG)
  end)
end

t.it("the wait continues on a third leader [slow]", function()
  local c <close>, id = start(DEFER, { run_ms = 2900 })
  c:isolate(id)
  local successor = wait_successor(c, id).id
  c:run_for(200)
  t.ok(c:transfer(6 - id - successor))
  check_follows_demotions(c, id, 1)
end, LONG)

t.it("work that fails waits for the command of its lock on the same leader", function()
  local c <close>, id = start(
    [[if HAS_RUN then idle() end
    HAS_RUN = true
    mk.task.spawn(mk.lock.with, "x", function() mk.exec.defer { "demote" } idle() end)
    mk.task.sleep(1000)
    error "planted"]],
    { run_ms = 1700 }
  )
  check_follows_demotions(c, id, 1)
end)

t.it("a host that has rebooted does not wait for its own commands", function()
  local c <close> = source_app.start(ROLE:format(DEFER), { promote = { run_ms = 1 }, demote = {} })
  c:crash(1, { host = true })
  c:restart(1)
  c:wait_leader()
  local elected_ms = c:now_ms()
  t.lt(wait_promotion(c, 2).started_ms - elected_ms, 200)
  c:run_for(500)
  t.eq(count_records(c), 1)
end)

t.it(
  "a leader that was cut off removes the record of its command when it returns [slow]",
  function()
    local body = 'mk.exec.defer({ "demote" }, { timeout_ms = 60000 })'
    local c <close>, id = start(body, { run_ms = 10 })
    c:isolate(id)
    c:run_for(15000)
    t.eq(#c:programs "promote", 1)
    local healed_ms = c:now_ms()
    c:heal()
    t.lt(wait_promotion(c, 2).started_ms - healed_ms, 3000)
  end
)

t.it("the trial of a version lasts until its work has run", function()
  local c <close> = t.cluster {}
  c:program("promote", { run_ms = 1 })
  c:program("demote", { run_ms = 1 })
  c:start()
  c:allow_errors "broken"
  local function deploy(body)
    local opts = { config = { source = ROLE:format(body) }, trial_ms = 500 }
    return c:deploy("role", "tests/scenarios/scripts/source.lua", opts)
  end
  t.ok(deploy 'mk.exec.defer({ "demote" }, { timeout_ms = 30000 })')
  local id = c:wait_leader().id
  c:crash(id, { host = true })
  wait_successor(c, id)
  local version, err = deploy 'error "broken"'
  t.eq(version, nil)
  t.match(tostring(err), "broken")
end)

t.it("work that restarts often leaves no record and no lease behind [slow]", function()
  local c <close> = start(DEFER .. ' error "planted"', { run_ms = 10 })
  c:run_for(8500)
  t.ge(#c:programs "demote", 4)
  t.eq({ count_records(c), t.ok(c:query("kv", "leases", {})).ids }, { 0, {} })
end)

t.it("mk.exec.defer waits through a stall of the disks that the leader survives [slow]", function()
  local c <close> = start("mk.task.sleep(2000) " .. DEFER .. " note 'deferred'")
  for id = 1, 3 do
    c:disk(id, "stall", { ms = 9000 })
  end
  c:run_for(15000)
  t.eq(source_app.list_notes(c), { "deferred" })
  t.eq(#c:programs "promote", 1)
end, LONG)

for _, fault in ipairs { "lose_request", "lose_reply" } do
  for _, call in ipairs { "lease_grant", "create" } do
    t.it(("mk.exec.defer repeats %s after %s [slow]"):format(call, fault), function()
      local c <close>, id = start("mk.task.sleep(2000) " .. DEFER .. " note 'deferred'")
      c:inject({ fault = fault, call = call }):wait()
      c:run_for(20000)
      t.eq(source_app.list_notes(c), { "deferred" })
      t.ok(c:transfer(id % 3 + 1))
      check_follows_demotions(c, id, 1)
      t.eq({ count_records(c), #t.ok(c:query("kv", "leases", {})).ids }, { 1, 1 })
    end, LONG)
  end
end

t.it("a leader that is cut off before it has written a record leaves no lease [slow]", function()
  local c <close>, id =
    start("if not mk.kv.get 'done' then mk.task.sleep(2000) " .. DEFER .. " end")
  t.ok(c:propose("kv", "set", { key = "done", value = true }))
  c:wait_action { call = "lease_grant" }
  c:isolate(id)
  c:run_for(20000)
  t.eq({ count_records(c), #t.ok(c:query("kv", "leases", {})).ids }, { 0, 1 })
  c:heal()
  c:run_for(5000)
  t.eq(t.ok(c:query("kv", "leases", {})).ids, {})
end, LONG)
