-- Tests of network presets and of mock programs and servers that are implemented as Lua functions.
local t = require "moonkeeper.test"

t.describe("a mock function", function()
  t.it("serves HTTP requests, keeps state and can wait", function(mode)
    local c <close> = t.cluster { n = 2, mode = mode }
    local seen = {}
    c:http_server("http://api.example/", function(node, request)
      seen[#seen + 1] =
        { node.id, request.method, request.path, request.headers.token, request.body }
      if node.id == 2 then
        c:run_for(50)
      end
      return { status = 200 + #seen, headers = { Node = tostring(node) }, body = "done" }
    end)
    c:start()
    for id = 1, 2 do
      local response = t.ok(
        c:node(id):eval [[
        return mk.http.post("http://api.example/a?b", { body = "text", headers = { Token = "x" } })]]
      )
      t.eq(
        { response.status, response.headers.node, response.body },
        { 200 + id, "n" .. id, "done" }
      )
      t.eq(seen[id], { id, "POST", "/a", "x", "text" })
      t.eq(c:http_requests()[id].status, 200 + id)
    end
  end)

  t.requires "sim"

  t.it("determines the outcome of each program run", function()
    local c <close> = t.cluster { n = 2 }
    local count = 0
    c:program("count", function(node, argv)
      count = count + 1
      return { code = count, stdout = table.concat(argv, "|"), stderr = tostring(node) }
    end)
    c:program("daemon", function()
      return { run_ms = math.huge }
    end)
    c:start()
    for id = 1, 2 do
      local result = t.ok(c:node(id):eval 'return mk.exec.run { "count", "a b", "c" }')
      t.eq({ result.code, result.stdout, result.stderr }, { id, "count|a b|c", "n" .. id })
    end
    t.ok(c:node(1):eval 'return mk.exec.run({ "daemon" }, { timeout_ms = 1000 }).timed_out')
  end)

  t.it("sees the environment and the standard input of a program", function()
    local c <close> = t.cluster { n = 1 }
    c:program("cat", function(_, _, process)
      return { stdout = process.env.PREFIX .. process.read_stdin() }
    end)
    c:start()
    local function cat(opts)
      return c:node(1):eval("return mk.exec.run({ 'cat' }, ...).stdout", opts)
    end
    t.eq(cat { env = { PREFIX = "a=", MOONKEEPER_TERM = "own" }, stdin = "b\0c" }, "a=b\0c")
    t.eq(cat { env = { PREFIX = "no input" } }, "no input")
    t.eq(
      c:node(1):eval [[
      local p = mk.exec.spawn({ "cat" }, { env = { PREFIX = "" }, stdin = true, stdout = "capture" })
      p:write "one "
      mk.task.sleep(100)
      p:write "two\n"
      p:close_stdin()
      return p:read_line()]],
      "one two"
    )
    local first = c:programs("cat")[1]
    t.eq(
      { first.env.MOONKEEPER_TERM, first.env.MOONKEEPER_NODE, first.stdin },
      { "own", "n1", "b\0c" }
    )
  end)

  t.it("keeps running after its caller crashes", function()
    local c <close> = t.cluster { n = 2 }
    local finished = 0
    local function crash_caller(node)
      c:crash(node.id)
      c:run_for(100)
      finished = finished + 1
    end
    c:program("halt", crash_caller)
    c:http_server("http://halt.example/", crash_caller)
    c:start()
    t.eq((c:node(1):eval 'return mk.exec.run { "halt" }'), nil)
    t.eq((c:node(2):eval 'return mk.http.get "http://halt.example/"'), nil)
    c:run_until(function()
      return finished == 2
    end, 1000)
    t.eq(c:programs()[1].signal, "KILL")
  end)

  t.it("handles cleanup commands after a crash", function()
    local c <close> = t.cluster { n = 1 }
    local attempts = 0
    c:program("release", function()
      attempts = attempts + 1
      return { code = attempts == 1 and 1 or 0 }
    end)
    c:start()
    c:wait_leader()
    c:node(1):eval [[local armed = mk.task.event()
      mk.singleton("s", function()
        assert(mk.exec.defer { "release" })
        armed:set()
        mk.task.sleep(60000)
      end)
      armed:wait()]]
    c:crash(1)
    c:run_for(10000)
    t.eq(attempts, 2)
  end)
end)

t.it("a network preset sets the latency unless latency_ms is given [slow]", function()
  local function round_trip_ms(options)
    local c <close> = t.cluster(options)
    c:start()
    local leader = c:wait_leader()
    local start_ms = c:now_ms()
    for _ = 1, 20 do
      t.ok(leader:query("kv", "get", { key = "a" }))
    end
    return (c:now_ms() - start_ms) / 20
  end
  local cloud_ms = round_trip_ms { network = "cloud" }
  t.ge(cloud_ms, 1)
  t.lt(cloud_ms, 20)
  t.ge(round_trip_ms { network = "wan" }, 20)
  t.lt(round_trip_ms { network = "wan", latency_ms = 1 }, 20)
  t.lt(round_trip_ms { network = "lan" }, 20)
  t.match(
    select(2, pcall(t.cluster, { network = "moon" })),
    'network must be "lan", "cloud" or "wan"'
  )
end, { modes = { "sim" } })

t.describe("the model of systemd", function()
  t.requires "sim"

  t.it("tells the options of systemctl from its verb and units", function()
    local c <close> = t.cluster { n = 1 }
    local hosts = c:model_hosts()
    c:start()
    for _, command in ipairs {
      { "systemctl", "-q", "start", "web.service" },
      { "systemctl", "start", "web.service", "--quiet" },
      { "systemctl", "--job-mode", "replace", "start", "web.service" },
      { "systemctl", "--job-mode=replace", "start", "web.service" },
      { "systemctl", "-qt", "service", "start", "web.service" },
      { "systemctl", "-tsocket", "start", "web.service" },
      { "systemctl", "start", "--", "web.service" },
    } do
      local code = c:node(1):eval("return mk.exec.run(...).code", command)
      t.eq({ code, hosts:holders "web.service" }, { 0, { 1 } }, table.concat(command, " "))
      hosts:kill_unit(1, "web.service")
    end
    t.eq(c:node(1):eval 'return mk.exec.run({ "systemctl", "start", "--", "-.mount" }).code', 0)
    t.eq(hosts:holders "-.mount", { 1 })
  end)

  t.it("does not mistake a user's shell command for a script of bundled:service", function()
    local c <close> = t.cluster { n = 1 }
    local hosts = c:model_hosts()
    c:start()
    hosts:start_unit(1, "web.service")
    local command = { "sh", "-c", "echo --job-mode=ignore-dependencies 'web.service'" }
    t.eq(c:node(1):eval("return mk.exec.run(...).code", command), 0)
    t.eq(hosts:holders "web.service", { 1 })
  end)
end)
