-- Long computations, which block the other tasks of their app, with the default limits and TTLs.
local t = require "moonkeeper.test"

local SIM = { modes = { "sim" }, seeds = 2, timeout_ms = 300000 }

-- The simulator charges 100 microseconds for a caught error, so compute() costs little real time.
local PROLOGUE = [[
  local function compute(ms) for _ = 1, ms * 10 do pcall(error) end end
  local function start_hogs()
    for _ = 1, 12 do mk.timer.every(1, function() compute(900) end) end
  end
]]

local function start(source, options)
  local c = t.cluster(options or { n = 1 })
  c:start()
  local node = c:wait_leader()
  t.ok(node:eval(PROLOGUE .. source .. "\nreturn true"))
  return c, node
end

local function payloads(c, name)
  local list = {}
  for i, event in ipairs(c:events { name = name }) do
    list[i] = event.payload
  end
  return list
end

t.describe("computations within the CPU time limit", function()
  t.it("do not cost their app a lease, a lock or a singleton [slow]", function()
    local c <close>, node = start [[
      local function hold(name)
        mk.emit("test.changed", "acquired")
        mk.task.defer(function() mk.emit("test.changed", "lost " .. name) end)
        mk.task.event():wait()
      end
      mk.task.spawn(function() mk.lock.with("lock", function() hold "lock" end) end)
      mk.task.spawn(function()
        local lease = assert(mk.lease.grant(10000))
        mk.emit("test.changed", "acquired")
        lease:wait_end()
        mk.emit("test.changed", "lost lease")
      end)
      mk.singleton("singleton", function()
        mk.timer.after(1000, start_hogs) -- These tasks do not inherit the priority of the renewal.
        hold "singleton"
      end, { check = function() for _ = 1, 3 do mk.task.sleep(60) end return true end })
    ]]
    c:run_for(40000)
    t.eq(payloads(c, "test.changed"), { "acquired", "acquired", "acquired" })
    t.eq(#t.ok(node:query("kv", "leases", {})).ids, 3)
  end, SIM)

  t.it("do not interrupt leader-only work [slow]", function()
    local c <close> = start(
      [[
      mk.while_leader("work", function() mk.emit("test.changed", "started") start_hogs() end)
    ]],
      { n = 3 }
    )
    c:run_for(10000)
    t.eq(payloads(c, "test.changed"), { "started" })
  end, SIM)

  t.it("do not prevent a reload from saving the state", function()
    local scripts = { "tests/scenarios/scripts/busy_counter.lua" }
    local c <close> = t.cluster { n = 1, scripts = scripts }
    c:start()
    c:run_for(1000)
    t.eq(t.ok(c:reload(1, { scripts = scripts, force = true }))[1].outcome, "reloaded")
    c:run_for(100)
    t.eq(payloads(c, "test.changed"), { 1, 2 })
  end, SIM)
end)

t.describe("a computation that outlasts its lease", function()
  for name, holder in pairs {
    lock = "mk.task.spawn(function() mk.emit('test.result', "
      .. "select(2, mk.lock.with('x', TTL, work)).code) end)",
    singleton = "mk.singleton('x', work, TTL)",
    leadership = "mk.while_leader('x', work)",
  } do
    t.it("is killed before a " .. name .. " can move", function()
      local c <close>, node = start([[
        local TTL = { ttl_ms = 10000 }
        local function work(held)
          local until_ms = mk.time.now_ms() + 500
          while mk.time.now_ms() < until_ms do mk.task.sleep(10) end
          local _ <close> = setmetatable({}, { __close = function() mk.emit("test.ended") end })
          while true do
            compute(50)
            mk.emit("test.working", held:is_valid())
          end
        end
      ]] .. holder, { n = 3, limits = { script_budget_ms = 60000 } })
      c:run_until(function()
        return c:events { name = "test.working" }[1]
      end, 5000)
      c:isolate(node.id)
      c:run_until(function()
        return c:events { name = "test.ended" }[1]
      end, 9000, "the work is killed")
      -- The slice that is running at the deadline can still report once.
      local reports = payloads(c, "test.working")
      t.eq(reports[#reports - 1], true)
      c:run_for(100)
      t.eq(payloads(c, "test.result"), { name == "lock" and "fenced" or nil })
    end, SIM)
  end
end)
