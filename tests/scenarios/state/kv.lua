-- The mk.kv script API.
local t = require "moonkeeper.test"

local function eval_on_single_node(mode, source)
  local c <close> = t.cluster { n = 1, mode = mode }
  c:start()
  return t.ok(c:wait_leader():eval(source))
end

t.describe("a transaction", function()
  t.it("accepts lease objects, including in nested transactions", function(mode)
    local found = eval_on_single_node(
      mode,
      [[
      local lease = assert(mk.lease.grant(5000))
      assert(mk.kv.txn {
        { op = "set", key = "a", value = 1, lease = lease },
        { op = "txn", ops = { { op = "create", prefix = "b/", value = 2, lease = lease } } },
      })
      local before = #mk.kv.list("a") + #mk.kv.list("b/")
      assert(lease:revoke())
      return { before = before, after = #mk.kv.list("a") + #mk.kv.list("b/") }
    ]]
    )
    t.eq(found, { before = 2, after = 0 })
  end, { modes = { "sim", "real" } })

  t.it(
    "rejects a fencing token on an individual operation and shows the correct usage",
    function(mode)
      t.match(
        eval_on_single_node(
          mode,
          [[
      local _, err = pcall(mk.kv.txn, { { op = "set", key = "a", value = 1, fence = 7 } })
      return err
    ]]
        ),
        "txn%(ops, { fence = holder }%)"
      )
    end,
    { modes = { "sim" } }
  )
end)

t.it("list and count handle more than a megabyte of values", function(mode)
  t.eq(
    eval_on_single_node(
      mode,
      [[
    for i = 1, 9 do assert(mk.kv.set("k" .. i, ("x"):rep(300000))) end
    return { #mk.kv.list "k", #mk.kv.list({ from = "k3", to = "k5" }), mk.kv.count "k" }
  ]]
    ),
    { 9, 2, 9 }
  )
end, { modes = { "sim" } })
