-- Explores the examples of lua/guide/at-a-glance.md and the files that it links to, which
-- ../explore.py saves beside this file.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"
local Hosts = require "lib.systemd_hosts"
local Network = require "lib.vip_network"

t.requires "sim"

local RUNS = 160
local OPTIONS = { timeout_ms = 300000 }

local function deploy(c, name, config)
  c:start()
  t.ok(
    c:deploy(
      name,
      config and "bundled:" .. name or name .. ".lua",
      { config = config, trial_ms = 0 }
    )
  )
end

local function wait_for(c, what, condition)
  c:run_until(function()
    c:run_for(500)
    return condition()
  end, 120000, what)
end

-- Explores while a client sends each of the commands once, by default to kv.
local function explore_commands(c, commands, machine)
  local client = mk.task.spawn(function()
    for i, command in ipairs(commands) do
      repeat
        c:run_for(500)
        local _, err =
          c:propose(machine or "kv", command[1], command[2], { idempotency_key = "write " .. i })
      until not err
    end
  end)
  c:explore { for_ms = 3000, runs = RUNS }
  client:join()
end

local function read_file(node, path)
  return node:eval("return mk.fs.read(...)", path)
end

local function count_successes(c, program)
  local count = 0
  for _, run in ipairs(c:programs(program)) do
    if run.code == 0 then
      count = count + 1
    end
  end
  return count
end

-- The directory explore/ searches for faults in the bundled scripts themselves.
t.describe("the settings", function()
  for script, file in pairs { worker = "workers", leader = "programs" } do
    t.it("of bundled:" .. script .. " run one program", function()
      local c <close> = t.cluster {}
      c:program("sleep", { run_ms = math.huge })
      deploy(c, script, require(file))
      c:run_for(5000)
      t.eq(#c:programs "sleep", 1)
    end)
  end

  t.it("of bundled:cron run the job at 02:30", function()
    local c <close> = t.cluster {}
    c:program("report", { run_ms = 100 })
    c:set_wall(nil, 1704076200000 - 20000)
    deploy(c, "cron", require "jobs")
    c:run_for(30000)
    t.eq(count_successes(c, "report"), 1)
  end)

  t.it("of bundled:tasks are accepted", function()
    local c <close> = t.cluster {}
    deploy(c, "tasks", require "kinds")
  end)

  t.it("of bundled:vip assign the address", function()
    local net <close> = Network.new(require("addresses").addresses)
    net.c:start()
    wait_for(net.c, "the address is assigned", function()
      return net:find "10.0.0.100"
    end)
  end)

  t.it("of bundled:service start the unit", function()
    local hosts <close> = Hosts.new { scripts = { "bundled:service" }, config = require "services" }
    hosts.c:start()
    wait_for(hosts.c, "the unit runs", function()
      return hosts.net:find "nginx.service"
    end)
  end)

  t.it("of bundled:notify deliver elections and changes", function()
    local c <close>, seen = t.cluster {}, {}
    c:http_server("http://chat.example/", function(_, request)
      seen[mk.json.decode(request.body).event] = true
    end)
    deploy(c, "notify", require "alerts")
    c:run_for(1000)
    t.ok(c:propose("kv", "set", { key = "orders/1", value = 1 }))
    c:crash(c:wait_leader().id)
    wait_for(c, "both events arrive", function()
      return seen.leader_elected and seen.change
    end)
  end)
end)

t.it("primary.lua never has two hosts promoted, and ends with one", function()
  local c <close>, promoted_ms = t.cluster {}, {}
  local function list_promoted()
    local ids = {}
    for _, node in ipairs(c:nodes()) do
      if (promoted_ms[node.id] or -1) > (node.power_lost_ms or 0) then
        ids[#ids + 1] = node.id
      end
    end
    return ids
  end
  -- A promotion takes effect at once, and a demotion only when it has finished.
  c:program("promote", function(node)
    promoted_ms[node.id] = c:now_ms()
    t.le(#list_promoted(), 1, "promoted hosts")
    return { run_ms = 200 }
  end)
  c:program("demote", function(node)
    c:run_for(math.random(300, 4000))
    promoted_ms[node.id] = nil
  end)
  c:program("is-ready", { run_ms = 10 })
  c:program("is-primary", function(node)
    return { run_ms = 10, code = promoted_ms[node.id] and 0 or 1 }
  end)
  deploy(c, "primary")
  -- Lets faults also hit a demotion and a promotion.
  c:inject { fault = "redeploy", delay_ms = 500 }
  c:explore { for_ms = 6000, runs = RUNS }
  c:run_for(40000)
  c:allow_errors "no longer the primary"
  promoted_ms = {} -- The database restarts.
  c:run_for(20000)
  t.eq(#list_promoted(), 1, "promoted hosts")
  t.eq(t.ok(c:query("kv", "get", { key = "db/primary" })).value, "n" .. list_promoted()[1])
end, OPTIONS)

t.it("primary.lua returns to a draining host if no other can be promoted", function()
  local c <close>, primary = t.cluster {}, nil
  c:allow_errors "promote failed"
  c:program("promote", function(node)
    primary = primary or node.id
    return node.id == primary and { run_ms = 200 } or { run_ms = 8000, code = 1 }
  end)
  for _, name in ipairs { "demote", "is-ready", "is-primary" } do
    c:program(name, { run_ms = 10 })
  end
  deploy(c, "primary")
  c:run_for(5000)
  t.eq(c:drain(primary, 30000), nil)
  wait_for(c, "the host is promoted again", function()
    return count_successes(c, "promote") == 2
  end)
end, OPTIONS)

t.it("sweep.lua deletes the keys", function()
  local c <close> = t.cluster {}
  deploy(c, "sweep")
  explore_commands(c, {
    { "set", { key = "trash/a", value = 1 } },
    { "set", { key = "trash/a", value = 2 } },
    { "set", { key = "trash/b", value = 3 } },
  })
  wait_for(c, "no key is left", function()
    local page = c:query("kv", "list", { prefix = "trash/" })
    return page and #page.items == 0
  end)
end, OPTIONS)

t.it("poll.lua stores the latest answer", function()
  local c <close> = t.cluster {}
  local rate = "old"
  c:http_server("http://bank.example/rate", function()
    return { status = 200, body = rate }
  end)
  deploy(c, "poll")
  c:explore { for_ms = 3000, runs = RUNS }
  rate = "new"
  wait_for(c, "the key has the new rate", function()
    local record = c:query("kv", "get", { key = "rate" })
    return record and record.value == "new"
  end)
end, OPTIONS)

t.it("compact.lua runs on the hosts in turn", function()
  local c <close> = t.cluster {}
  c:program("compact", { run_ms = 1000 })
  deploy(c, "compact")
  c:run_for(58000)
  c:explore { for_ms = 6000, runs = RUNS }
  wait_for(c, "three runs succeed", function()
    return count_successes(c, "compact") >= 3
  end)
  c:check_no_overlap { program = "compact" }
end, OPTIONS)

t.it("follow.lua tells every host which node leads", function()
  local c <close>, followed = t.cluster {}, {}
  c:program("follow", function(node, argv)
    followed[node.id] = argv[2]
  end)
  deploy(c, "follow")
  c:inject { fault = "transfer", delay_ms = 500 }
  c:explore { for_ms = 3000, runs = RUNS }
  wait_for(c, "every host follows the leader", function()
    local leader = tostring(c:leader())
    return followed[1] == leader and followed[2] == leader and followed[3] == leader
  end)
end, OPTIONS)

t.it("role_file.lua tells every host whether it leads", function()
  local c <close> = t.cluster {}
  deploy(c, "role_file")
  c:inject { fault = "transfer", delay_ms = 500 }
  c:explore { for_ms = 3000, runs = RUNS }
  for _, node in ipairs(c:nodes()) do
    wait_for(c, "the file has the role", function()
      local role = node == c:wait_leader() and "leader\n" or "follower\n"
      return read_file(node, "role") == role
    end)
  end
end, OPTIONS)

t.it("shop_audit.lua skips other keys, and commands without a key", function()
  local c <close> = t.cluster {}
  deploy(c, "shop_audit")
  t.ok(c:propose("kv", "set", { key = "workshop/a", value = 1 }))
  t.ok(c:propose("kv", "txn", { ops = { { op = "set", key = "shop/b", value = 2 } } }))
  t.ok(c:propose("kv", "set", { key = "shop/c", value = 3 }))
  wait_for(c, "the file exists", function()
    return read_file(c:node(1), "shop.log")
  end)
  t.match(read_file(c:node(1), "shop.log"), "^%d+ set shop/c\n$")
end, OPTIONS)

t.it("audit.lua records every command on every host", function()
  local c <close> = t.cluster {}
  deploy(c, "audit")
  explore_commands(c, {
    { "set", { key = "a", value = 1 } },
    { "set", { key = "b", value = "\xff" } },
    { "txn", { ops = { { op = "set", key = "c", value = 3 } } } },
    { "delete", { key = "a" } },
  })
  for _, node in ipairs(c:nodes()) do
    wait_for(c, "the audit file is complete", function()
      local commands, last = {}, 0
      for index, command, args in
        (read_file(node, "audit.log") or ""):gmatch "(%d+) (%S+) ([^\n]+)\n"
      do
        if tonumber(index) > last and not args:find '"mk%.' then -- A drain also writes keys.
          commands[#commands + 1], last = command, tonumber(index)
        end
      end
      return table.concat(commands, " ") == "set set txn delete"
    end)
  end
end, OPTIONS)

-- Returns a function that waits until the databases of the first `count` nodes have these balances,
-- and the output of `.schema` by node ID, which a test may change.
local function mock_sqlite(c)
  local tables, schemas = {}, {}
  c:program("sqlite3", function(node, _, process)
    local sql = process.read_stdin()
    if sql == ".schema accounts" then
      return { stdout = schemas[node.id] }
    end
    if not sql:find "COMMIT;$" then
      return
    end
    local schema = sql:match "DROP TABLE IF EXISTS accounts;%s*(CREATE TABLE.-;)"
    if schema then
      schemas[node.id] = schema .. "\n"
    end
    if schema or sql:find "DELETE FROM accounts;" then
      tables[node.id] = {}
    end
    for name in sql:gmatch "WHERE name = CAST%(x'(%x*)'" do
      tables[node.id][mk.hex.decode(name)] = nil
    end
    for name, balance in sql:gmatch "x'(%x*)' AS TEXT%), (%-?%d+)" do
      tables[node.id][mk.hex.decode(name)] = tonumber(balance)
    end
  end)
  local function expect(count, balances)
    for id = 1, count do
      wait_for(c, "the mirror is current", function()
        return mk.json.encode(tables[id] or {}) == mk.json.encode(balances)
      end)
    end
  end
  return expect, schemas
end

-- Installs version 2 of the state machine, as a deployment does even if it fails.
local function upgrade_bank(c, fields)
  local source = [[return { name = "bank", version = 2, %s,
    query = { balances = function(st) return st.accounts end } }]]
  local code = "return require('moonkeeper.core').request('load', ..., {})"
  t.ok(c:wait_leader():eval(code, source:format(fields)))
end

t.it("mirror.lua fills itself on a new member, after a gap and for an unknown command", function()
  local c <close> = t.cluster { spares = 1, snapshot = { keep_entries = 0, hold_bytes = 0 } }
  local expect = mock_sqlite(c)
  local function pay(name)
    c:propose("bank", "transfer", { from = "a", to = name, amount = 1 })
  end
  local started_ms = c:now_ms()
  deploy(c, "mirror")
  expect(3, {})
  c:isolate(3)
  local leader = c:wait_leader(10000, { among = { 1, 2 } })
  pay "b"
  c:run_for(5000)
  t.ok(leader:eval "return mk.raft.snapshot()")
  c:heal()
  t.ok(c:add(4))
  pay "c"
  expect(4, { a = -2, b = 1, c = 1 })
  upgrade_bank(c, "apply = { close = function(st) st.accounts.b = nil return true end }")
  t.ok(c:propose("bank", "close", {}))
  expect(4, { a = -2, c = 1 })
  t.ok(c:now_ms() - started_ms < 60000, "the periodic copy has hidden a fault of the hook")
end, OPTIONS)

t.it("mirror.lua follows a migration although its app is not restarted", function()
  local c <close> = t.cluster {}
  local expect = mock_sqlite(c)
  deploy(c, "mirror")
  wait_for(c, "the first copy", function()
    return #c:programs "sqlite3" > 0
  end)
  c:propose("bank", "transfer", { from = "a", to = "b", amount = 1 })
  expect(3, { a = -1, b = 1 })
  upgrade_bank(c, "migrate = function(st) st.accounts = { a = -100, b = 100 } end, apply = {}")
  expect(3, { a = -100, b = 100 })
end, OPTIONS)

t.it("mirror.lua recreates its table only if the columns differ", function()
  local c <close> = t.cluster {}
  local expect, schemas = mock_sqlite(c)
  deploy(c, "mirror")
  wait_for(c, "the tables", function()
    return schemas[1] and schemas[2]
  end)
  c:propose("bank", "transfer", { from = "a", to = "b", amount = 1 })
  local original, index = schemas[1], "CREATE INDEX by_balance ON accounts (balance);\n"
  schemas[1] = original .. index
  schemas[2] = original:gsub("balance", "balance, currency")
  c:run_for(65000)
  expect(3, { a = -1, b = 1 })
  t.eq(schemas[1], original .. index)
  t.eq(schemas[2], original)
end, OPTIONS)

t.it("mirror.lua runs one copy at a time", function()
  local c <close> = t.cluster { n = 1 }
  c:program("sqlite3", { run_ms = 5000 })
  deploy(c, "mirror")
  wait_for(c, "the first copy", function()
    return #c:programs "sqlite3" > 0
  end)
  for _ = 1, 40 do
    c:propose("bank", "transfer", { from = "a", to = "b", amount = 1 })
    c:run_for(2000)
  end
  local runs = c:programs "sqlite3"
  t.ok(#runs > 10)
  for i = 2, #runs do
    t.ok(runs[i - 1].ended_ms and runs[i - 1].ended_ms <= runs[i].started_ms)
  end
end, OPTIONS)

t.it("mirror.lua counts each transfer once", function()
  local c <close> = t.cluster {}
  local expect = mock_sqlite(c)
  deploy(c, "mirror")
  explore_commands(c, {
    { "transfer", { from = "a", to = "b", amount = 5 } },
    { "transfer", { from = "b", to = "c", amount = 5 } },
  }, "bank")
  expect(3, { a = -5, c = 5 })
end, OPTIONS)

t.it("changes.lua records every changed key on every host", function()
  local c <close> = t.cluster {}
  deploy(c, "changes")
  c:run_for(1500)
  local lease = t.ok(c:propose("kv", "lease_grant", { ttl_ms = 2000 })).id
  t.ok(c:propose("kv", "set", { key = "config/leased", value = 1, lease = lease }))
  explore_commands(c, {
    { "set", { key = "config/a", value = "\xff" } },
    {
      "txn",
      {
        ops = {
          { op = "set", key = "config/b/1", value = 1 },
          { op = "set", key = "config/b/2", value = 2 },
        },
      },
    },
    { "delete_range", { prefix = "config/b/" } },
  })
  for _, node in ipairs(c:nodes()) do
    wait_for(c, "the file is complete", function()
      local text = read_file(node, "changes.log") or ""
      for _, change in ipairs {
        "set config/a",
        "set config/b/1",
        "set config/b/2",
        "delete config/b/1",
        "delete config/b/2",
        "set config/leased",
        "delete config/leased",
      } do
        if not text:find(" " .. change .. "\n", 1, true) then
          return false
        end
      end
      return true
    end)
  end
end, OPTIONS)

t.it("changes.lua resumes although its position cannot be read at first", function()
  local c <close> = t.cluster {}
  c:allow_errors "changes.next"
  deploy(c, "changes")
  c:run_for(1500)
  c:stop(1)
  for _, command in ipairs { "set", "delete" } do
    t.ok(c:propose("kv", command, { key = "config/a", value = command == "set" and 1 or nil }))
  end
  local read_of_position = "changes.lua:21"
  local fault =
    c:inject { fault = "host_error", at = read_of_position, point = "before", for_ms = 500 }
  c:start(1)
  fault:wait()
  wait_for(c, "the deletion is recorded", function()
    return (read_file(c:node(1), "changes.log") or ""):find "delete config/a"
  end)
end, OPTIONS)

t.it("banner.lua writes the last value on every host", function()
  local c <close> = t.cluster {}
  deploy(c, "banner")
  explore_commands(c, {
    { "set", { key = "banner", value = "old" } },
    { "delete", { key = "banner" } },
    { "set", { key = "banner", value = "new" } },
    { "set", { key = "banners", value = "other" } },
  })
  for _, node in ipairs(c:nodes()) do
    wait_for(c, "the file has the value", function()
      return read_file(node, "banner") == "new"
    end)
  end
end, OPTIONS)

t.it("ship.lua ships each order once", function()
  local c <close>, seen, shipped = t.cluster {}, {}, {}
  c:http_server("http://shop.example/", function(_, request)
    local key = request.headers["idempotency-key"]
    if not seen[key] then
      seen[key], shipped[#shipped + 1] = true, request.body
    end
  end)
  deploy(c, "ship")
  c:run_for(1000)
  explore_commands(c, {
    { "set", { key = "orders/1", value = 1 } },
    { "delete", { key = "orders/1" } },
    { "set", { key = "orders/2", value = 2 } },
  })
  wait_for(c, "both orders are shipped", function()
    return #shipped >= 2
  end)
  c:run_for(10000)
  t.eq(shipped, { "orders/1", "orders/2" })
end, OPTIONS)
