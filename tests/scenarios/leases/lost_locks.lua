-- The result of releasing a lock that was lost.
local t = require "moonkeeper.test"

t.requires "sim"

-- Each statement takes the lock `lock` away from its holder.
local LOSSES = {
  ["has expired"] = "mk.task.sleep(5000)",
  ["was deleted"] = "assert(mk.kv.delete(lock.key)) mk.task.sleep(1500)",
  ["was deleted just now"] = "assert(mk.kv.delete(lock.key))",
  ["was revoked just now"] = "assert(mk.raft.propose('kv', 'lease_revoke', { id = lock.lease.id }))",
}

for name, loss in pairs(LOSSES) do
  t.it("the first release of a lock that " .. name .. " is fenced", function()
    local c <close> = t.cluster { n = 1 }
    c:start()
    -- The lock is not renewed, because the task that has acquired it ends.
    t.ok(c:wait_leader():eval "lock = mk.lock.acquire('job', { ttl_ms = 3000 }) return lock ~= nil")
    t.eq({
      c:node(1):eval(loss .. [[
      local is_released, err = lock:release()
      return is_released or err.code, lock:release(), mk.kv.count "lock/", mk.lease.get(lock.lease.id)
    ]]),
    }, { "fenced", true, 0 })
  end)
end

t.it("a lock that was held until its release can be released again later", function()
  local c <close> = t.cluster { n = 1 }
  c:start()
  t.eq({
    c:wait_leader():eval [[
    local lock = assert(mk.lock.acquire("job", { ttl_ms = 1000 }))
    local first = lock:release()
    local closed
    do
      local other <close> = assert(mk.lock.acquire("job", { ttl_ms = 1000 }))
      closed = other
    end
    mk.task.sleep(3000)
    return first, lock:release(), closed:release()
  ]],
  }, { true, true, true })
end)
