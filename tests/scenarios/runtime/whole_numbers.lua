-- A whole number is accepted wherever an integer is, because `/`, `^` and `3600e3` yield floats.
local app = require "lib.source_app"
local t = require "moonkeeper.test"

t.requires "sim"

local PROLOGUE = [[
  local queue = mk.queue "q"
  queue:define("k", function() end)
  local function version(key) return select(3, mk.kv.get(key)).version + 0.0 end
  local function as_float(holder) return { key = holder.key, token = holder.token + 0.0 } end
  local function noop() return true end
  assert(mk.kv.set("a", 1))
]]

-- Each call must return a true value.
local CALLS = {
  "mk.kv.set('b', 1, { ttl_ms = 3600e3, timeout_ms = 1e3 })",
  "mk.kv.set('a', 1, { if_version = version 'a' })",
  "mk.kv.set('b', 1, { lease = mk.lease.grant(5000).id + 0.0 })",
  "mk.kv.add('n', 6 / 2, { ttl_ms = 1e4 })",
  "mk.kv.create('c/', 1, { ttl_ms = 60000 / 2 })",
  "mk.kv.get('a', { revision = version 'a' })",
  "mk.kv.list('', { limit = 1e1 })",
  "mk.kv.delete_range('c/', { limit = 1e1 })",
  "mk.kv.txn { { op = 'set', key = 'b', value = 1, ttl_ms = 1e4 } }",
  "mk.kv.txn { { op = 'list', prefix = '', limit = 1e2 } }",
  "mk.kv.txn({}, { compare = { { key = 'a', version = version 'a' } } })",
  "mk.kv.txn({}, { compare = { { key = 'none', created = 0.0 }, { key = 'none', lease = 0.0 } } })",
  "mk.kv.watch('a', { from_index = version 'a' })",
  "mk.kv.subscribe('s', 's/', noop, { batch = 1e1, max_bytes = 2 ^ 20, retry_ms = 1e2 })",
  "mk.raft.propose('kv', 'set', { key = 'b', value = 1, ttl_ms = 1e4 })",
  "mk.raft.propose('kv', 'lease_grant', { ttl_ms = 1e4 })",
  "mk.raft.query('kv', 'list', { prefix = '', limit = 1e1 })",
  "mk.lease.grant(1000 * 2 ^ 3, { renew_ms = 1e3 })",
  "mk.lease.get(mk.lease.grant(5000).id + 0.0)",
  "mk.lease.scale(1e4)",
  "mk.lock.with('l', { ttl_ms = 1000 * 2 ^ 3, limit = 4 / 2 }, noop)",
  "mk.lock.with('l', { stall_tolerance_ms = 1e4 }, noop)",
  "mk.lock.with('l', function(l) return mk.kv.delete('b', { fence = as_float(l) }) end)",
  "mk.singleton('s1', idle, { ttl_ms = 3e4, renew_ms = 1e3, grace_ms = 1e3, expiry_grace_ms = 1e3 })",
  "mk.singleton('s2', idle, { check = noop, interval_ms = 1e3, rise = 2.0, fall = 2.0, start_ms = 1e3 })",
  "mk.singleton('s3', idle, { stall_tolerance_ms = 1e4 })",
  "mk.while_leader('w', idle, { grace_ms = 1e3, settle_ms = 1e3 })",
  "mk.on('commit', noop, { name = 'h', from_index = 1.0, batch = 1e1, priority = 1.0 })",
  "mk.timer.every(6e4, noop)",
  "mk.task.map({ 1 }, 2.0, noop)",
  "mk.task.channel(2.0)",
  "mk.exec.run({ 'p' }, { max_bytes = 2 ^ 20, tail_bytes = 1e3, nice = 1.0, stop_ms = 1e3 })",
  "mk.lock.with('l', function() mk.exec.defer({ 'p' }, { timeout_ms = 1e3 }) return true end)",
  "mk.http.get('http://web/', { max_bytes = 2 ^ 20, timeout_ms = 1e3 })",
  "mk.net.connect('db', 5e3, { max_bytes = 2 ^ 20 }):receive(1.0)",
  "mk.net.connect('db', 5e3):receiveany(1e3)",
  "mk.json.encode({}, { indent = 2.0 })",
  "mk.crypto.random_bytes(2 ^ 4)",
  "mk.crypto.pbkdf2('sha256', 'p', 's', 1e1, 2 ^ 5)",
  "queue:configure { slots = 2.0, history_bytes = 2 ^ 20, stop_ms = 1e3 } or true",
  "queue:define('k2', { run = noop, retries = 2.0, timeout_ms = 1e4, concurrency = 2.0 }) or true",
  "queue:submit('k', {}, { delay_ms = 1000 * 2 ^ 3, run_timeout_ms = 1e4, retries = 1.0 })",
  "queue:submit('k', {}, { at_ms = 2e12 })",
}

t.it("the API accepts whole floats", function()
  local source = [=[mk.command("try", function()
    %s
    local failures = {}
    for _, call in ipairs { %s } do
      local ok, result, err = pcall(call[2])
      if not ok or not result then failures[call[1]] = tostring(ok and err or result) end
    end
    note(failures)
  end, { help = "Make all calls" })]=]
  local entries = {}
  for i, call in ipairs(CALLS) do
    entries[i] = ("{ %q, function() return %s end }"):format(call, call)
  end
  local c <close> =
    app.start(source:format(PROLOGUE, table.concat(entries, ",\n")), { p = { run_ms = 1 } })
  c:http_server("http://web/", {})
  c:tcp_server("db:5000", function(_, connection)
    connection:send "x"
  end)
  c:node(1):call("app", "try")
  t.eq(app.list_notes(c), { {} })
end)

t.it("a fraction is still refused", function()
  local c <close> = app.start ""
  for _, call in ipairs {
    "assert(mk.kv.set('a', 1, { ttl_ms = 1000.5 }))",
    "assert(mk.kv.add('a', 0.5))",
    "mk.lease.grant(1000.5)",
    "mk.lock.acquire('l', { ttl_ms = 1000.5 })",
  } do
    local _, err = c:node(1):eval(("return pcall(function() %s end)"):format(call))
    t.match(type(err) == "table" and err.message or err, "integer", call)
  end
end)

t.it("a setting and a submission over HTTP accept a whole float", function()
  local c <close> = t.cluster { n = 1 }
  c:program("work", { run_ms = 1 })
  c:start()
  local kind = { argv = { "work" }, timeout_ms = 3600e3, retries = 4 / 2 }
  t.ok(c:deploy("tasks", "bundled:tasks", { config = { kinds = { k = kind } }, trial_ms = 0 }))
  local body = '{"kind": "k", "delay_ms": 1e2}'
  t.match(t.ok(c:node(1):http("POST", "/queues/tasks?wait_ms=5000", body)).body, '"state":"done"')
  local refusal = t.ok(c:node(1):http("POST", "/queues/tasks", '{"kind": "k", "delay_ms": 0.5}'))
  t.match(refusal.body, "delay_ms must be an integer")
end)
