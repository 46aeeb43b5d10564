-- A lock that is given up during a stall is available soon after the stall.
local Stalls = require "lib.stalls"
local t = require "moonkeeper.test"

t.requires "sim"

-- The ways to give up the lock `name`. wait() returns just after the stall has begun.
local ENDINGS = {
  "mk.lock.with(name, wait)",
  "local _ <close> = assert(mk.lock.acquire(name)) wait()",
  "local lock = mk.lock.acquire(name) wait() assert(lock:release())",
  "local lock = mk.lock.acquire(name) wait() mk.task.with_timeout(100, lock.release, lock)",
  "local _ <close> = mk.lock.acquire(name) mk.lock.acquire(name, { timeout_ms = 1100 })",
  "local lock <close> = mk.lock.acquire(name, { ttl_ms = 9000 }) mk.task.sleep(9000) lock:is_valid()",
}

local function start(leader)
  local c = t.cluster {}
  c:start()
  c:wait_leader()
  t.ok(c:transfer(leader))
  return c, c:node(Stalls.HOLDER)
end

local function list_tickets(c)
  return t.ok(c:query("kv", "list", { prefix = "lock/" })).items
end

-- Only these stalls keep the request from reaching the log.
for _, kind in ipairs(Stalls.KINDS) do
  if kind.name:find "network" then
    t.it(("no lock outlasts its release during %s [slow]"):format(kind.name), function()
      local c <close>, node = start(kind.victims.leader)
      for i, ending in ipairs(ENDINGS) do
        t.ok(node:eval(([[
          local name = "l%d"
          local function wait() mk.task.sleep(1100) end
          return mk.task.spawn(function() %s end) and true ]]):format(i, ending)))
      end
      c:run_for(1000)
      kind.inject(c, kind.victims.ids, 10000)
      c:run_for(3000)
      t.eq(list_tickets(c), {})
    end)
  end
end

t.it("a ticket whose creation was never confirmed is removed", function()
  local c <close>, node = start(2)
  c:delay(2, node.id, 100, 100)
  t.ok(node:eval "return mk.task.spawn(mk.lock.acquire, 'l', { timeout_ms = 1000 }) and true")
  c:run_until(function()
    return list_tickets(c)[1]
  end, 1000, "the ticket exists")
  c:isolate(node.id)
  c:run_for(10000)
  c:heal()
  c:run_for(3000)
  t.eq(list_tickets(c), {})
end)

t.it("the repetition of a release does not hold up a shutdown [slow]", function()
  local c <close>, node = start(2)
  t.ok(
    node:eval "return mk.task.spawn(mk.lock.with, 'l', function() mk.task.sleep(1100) end) and true"
  )
  c:run_for(1000)
  for id = 1, 3 do
    c:disk(id, "stall", { ms = 40000 })
  end
  c:run_for(6000)
  local start_ms = c:now_ms()
  c:stop(node.id)
  t.le(c:now_ms() - start_ms, 2000)
end)
