-- Leader-only work, locks and singletons fence their writes in the same way.
local t = require "moonkeeper.test"

local SIM = { modes = { "sim" }, seeds = 2 }

-- write_all(fence) makes every kind of proposal and returns the distinct outcomes.
local PROLOGUE = [[
  local machine = assert(mk.sm.load "tests/scenarios/scripts/refusing.sm.lua")
  local function write_all(fence)
    local opts, outcomes = { fence = fence }, {}
    local function add(result, err)
      outcomes[result and "ok" or err.code .. "/" .. tostring(err.reason)] = true
    end
    add(mk.kv.set("k", 1, opts))
    add(mk.kv.create("q/", 1, opts))
    add(mk.kv.delete("k", opts))
    add(mk.kv.delete_range("q/", opts))
    add(mk.kv.txn({ { op = "set", key = "k", value = 2 } }, opts))
    add(mk.raft.propose("kv", "set", { key = "k", value = 3 }, opts))
    add(machine:propose("accept", {}, opts))
    add(mk.lease.grant(1000, opts))
    return outcomes
  end
  -- Calls work(holder) as the holder, and returns when that holder has been replaced.
  local function hold(kind, work)
    local done = mk.task.event()
    local function run(holder) work(holder) done:set() end
    if kind == "lock" then
      mk.lock.with("x", work)
      assert(mk.lock.acquire "x")
    elseif kind == "singleton" then
      local singleton = mk.singleton("x", run)
      done:wait()
      singleton:stop()
    else
      local hook <close> = mk.while_leader("x", run)
      done:wait()
      assert(mk.raft.transfer_leadership())
    end
  end
]]

local function eval(c, source, ...)
  c:start()
  return t.ok(c:wait_leader():eval(PROLOGUE .. source, ...))
end

for kind, reason in pairs { lock = "not_holder", singleton = "not_holder", leadership = "not_leader" } do
  t.describe("the holder of a " .. kind, function()
    t.it("can fence every proposal until it is replaced", function()
      local c <close> = t.cluster { n = 3 }
      local ok, fenced = { ok = true }, { ["fenced/" .. reason] = true }
      t.eq(eval(c, [[
        local results, former = {}, nil
        hold(..., function(holder)
          former = holder
          results[1], results[2] = write_all(holder), write_all(holder.token)
        end)
        assert(mk.kv.set("k", "new"))
        results[3], results[4] = write_all(former), write_all(former.token)
        results[5] = mk.kv.get "k"
        return results
      ]], kind), { ok, ok, fenced, fenced, "new" })
    end, SIM)
  end)
end

t.describe("a fence", function()
  t.it("is rejected if another holder has created the same key again", function()
    local c <close> = t.cluster { n = 1 }
    t.eq(eval(c, [[
      local former
      hold("singleton", function(held) former = held end)
      local singleton = mk.singleton("x", function() end)
      while not singleton:held() do mk.task.sleep(10) end
      return { write_all(former), write_all(singleton:held()) }
    ]]), { { ["fenced/not_holder"] = true }, { ok = true } })
  end, SIM)

  t.it("remains valid if the script keeps only the token of its lock", function()
    local c <close> = t.cluster { n = 1 }
    t.eq(eval(c, [[
      local token = assert(mk.lock.acquire "x").token
      local canary = setmetatable({ {} }, { __mode = "v" })
      while canary[1] do local _ = ("x"):rep(10000) end
      return write_all(token)
    ]]), { ok = true })
  end, SIM)

  t.it("of the wrong kind raises an error that explains the alternatives", function()
    local c <close> = t.cluster { n = 1 }
    local messages = eval(c, [[
      local lock = assert(mk.lock.acquire "x")
      local function message(...) return (select(2, pcall(...))) end
      return { message(mk.kv.txn, {}, { fence = { name = "x", token = lock.token } }),
        message(mk.kv.txn, { { op = "delete", key = "k", fence = lock } }),
        message(mk.kv.set, "k", 1, { fence = "x" }) }
    ]])
    t.match(messages[1], "applies only to a single kv write")
    t.match(messages[2], "applies to the whole transaction")
    t.match(messages[3], "fence must be lead, a lock")
  end, SIM)
end)
