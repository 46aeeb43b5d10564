-- The fields and operators of error values.
local t = require "moonkeeper.test"

local function it_returns(name, source, expected)
  t.it(name, function()
    local c <close> = t.cluster { n = 1 }
    c:start()
    t.eq(t.ok(c:wait_leader():eval(source)), expected)
  end, { modes = { "sim" } })
end

t.describe("an error", function()
  it_returns(
    "is never formatted as the address of a table",
    [[
    local text = require "moonkeeper.util.error_text"
    return { text(setmetatable({ a = 1 }, {})), text { message = "broken", fn = print }, text { fn = print },
      text(setmetatable({}, { __tostring = function() return "custom" end })) }
  ]],
    { '{"a":1}', "broken", "eval:2: cannot encode a function (at .fn)", "custom" }
  )

  it_returns(
    "can be concatenated on either side",
    [[
    local _, err = mk.task.channel():recv(0)
    return { "a " .. err, err .. " b", 1 .. err, err .. err, (pcall(function() return err .. {} end)) }
  ]],
    {
      "a timeout: timed out waiting for a value",
      "timeout: timed out waiting for a value b",
      "1timeout: timed out waiting for a value",
      ("timeout: timed out waiting for a value"):rep(2),
      false,
    }
  )

  it_returns(
    "has a traceback that does not depend on the order of the modules",
    [[
    local function fail() error "broken" end
    package.loaded.first, package.loaded.second = { a = fail }, { b = fail }
    local _, traceback = xpcall(function() require("second").b() end, debug.traceback)
    return traceback:match "in %a+ '[%a.]*[ab]'"
  ]],
    "in field 'b'"
  )

  it_returns(
    "gets no reason from the name of a file",
    [[
    local _, missing = mk.fs.read "bob is not a member.txt"
    local _, unknown = mk.cluster.labels "bob"
    return { missing.code, tostring(missing.reason), unknown.reason }
  ]],
    { "not_found", "nil", "unknown_member" }
  )

  it_returns(
    "has a reason if its code is ambiguous",
    [[
    local core, found = require "moonkeeper.core", {}
    local function add(_, err) found[#found + 1] = err.code .. "/" .. tostring(err.reason) end
    local set = { op = "set", key = "k", value = 1 }
    local index = assert(mk.kv.set("a", 1)).index
    assert(mk.raft.propose("kv", "compact", { revision = index }))
    add(mk.kv.list("", { revision = 1 }))
    add(mk.raft.propose("kv", "compact", { revision = 1 }))
    add(mk.kv.list("", { revision = 1000 }))
    add(mk.raft.propose("kv", "compact", { revision = 1000 }))
    add(core.request("range_next", 12345, 0))
    add(mk.kv.set("k", 1, { lease = 999 }))
    add(mk.kv.set("k", 1, { keep_lease = true }))
    add(mk.raft.query("missing", "get", {}))
    add(mk.kv.txn { set, set })
    local ops = {}
    for i = 1, 200 do ops[i] = { op = "get", key = "k" } end
    add(mk.kv.txn(ops))
    add(mk.kv.set("k", 1, { if_version = 5 }))
    add(mk.cluster.call("n9", "topic"))
    add(mk.http.get "ftp://a")
    return found
  ]],
    {
      "expired/compacted",
      "expired/compacted",
      "invalid/future_revision",
      "invalid/future_revision",
      "expired/cursor_closed",
      "not_found/lease_not_found",
      "not_found/key_not_found",
      "not_found/unknown_machine",
      "rejected/duplicate_key",
      "rejected/too_many_operations",
      "conflict/nil",
      "not_found/unknown_member",
      "invalid/invalid_url",
    }
  )

  it_returns(
    "carries the code of a state machine unless it is reserved or malformed",
    [[
    local machine, found = assert(mk.machine.load "tests/scenarios/scripts/refusing.sm.lua"), {}
    for i, code in ipairs { "sold_out", "exists", "timeout", "machine_error", "a b", ("x"):rep(64), 7 } do
      found[i] = select(2, machine:propose("refuse_with", code)).code
    end
    return table.concat(found, " ")
  ]],
    "sold_out exists" .. (" rejected"):rep(5)
  )

  it_returns(
    "carries the reason of a state machine",
    [[
    local machine = assert(mk.machine.load "tests/scenarios/scripts/refusing.sm.lua")
    local function reason(_, err) return err.reason end
    return { reason(machine:propose("refuse", {}, { idempotency_key = "a" })), reason(machine:query "refuse"),
      reason(machine:propose("refuse", {}, { idempotency_key = "a" })), reason(machine:propose "spin"),
      reason(machine:propose "return_function") }
  ]],
    { "sold_out", "sold_out", "sold_out", "instruction_limit", "invalid_result" }
  )
end)

t.it("a scenario receives the same codes and reasons as a script", function()
  local c <close> = t.cluster { n = 1 }
  c:start()
  local node = c:wait_leader()
  t.ok(node:eval 'return mk.machine.load "tests/scenarios/scripts/refusing.sm.lua" ~= nil')
  local function check(expected, method, ...)
    local _, err = c[method](c, ...)
    t.eq({ err.code, err.reason }, expected)
    _, err = node:eval(("return mk.raft.%s(...)"):format(method), ...)
    t.eq({ err.code, err.reason }, expected)
  end
  check({ "sold_out" }, "propose", "refusing", "refuse_with", "sold_out")
  check({ "sold_out" }, "query", "refusing", "refuse_with", "sold_out")
  check({ "invalid" }, "propose", "refusing", "refuse_with", "invalid")
  check({ "rejected" }, "propose", "refusing", "refuse_with", "timeout")
  check({ "conflict", "sold_out" }, "query", "refusing", "refuse")
  check({ "not_found", "unknown_machine" }, "query", "missing", "get")
end)
