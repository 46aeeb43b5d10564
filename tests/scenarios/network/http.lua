-- Outgoing HTTP requests from scripts, checked against the test server's request log.
local t = require "moonkeeper.test"

local HOOK = "http://hook.example/elected"

local REQUEST = [[
  local url, o = ...
  o.url = url
  local r, err = mk.http.request(o)
  return r or false, err and tostring(err) or ""
]]

t.describe("a request", function()
  t.it("reaches the server unchanged and returns the response", function(mode)
    local c <close> = t.cluster { n = 1, mode = mode }
    c:http_server(
      "http://hook.example/",
      { status = 201, body = "made\n", headers = { ["X-Made"] = "here" } }
    )
    c:start()
    local node = c:wait_leader()
    local r = node:eval(REQUEST, HOOK .. "?a=1", {
      method = "POST",
      body = "b\0dy",
      headers = { ["content-type"] = "text/plain", Accept = { "a", "b" } },
    })
    t.eq(r.status, 201)
    t.eq(r.body, "made\n")
    t.eq(r.headers["x-made"], "here")
    local all = c:http_requests()
    t.eq(#all, 1)
    t.eq(
      { all[1].node, all[1].method, all[1].url, all[1].body, all[1].status, all[1].delivered },
      { 1, "POST", HOOK .. "?a=1", "b\0dy", 201, true }
    )
    t.eq(all[1].headers["content-type"], "text/plain")
    t.eq(c:http_requests "http://hook.example/other", {})
  end)

  t.it("encodes the options json and query", function(mode)
    local c <close> = t.cluster { n = 1, mode = mode }
    c:http_server("http://hook.example/", {})
    c:start()
    local node = c:wait_leader()
    node:eval(
      REQUEST,
      HOOK,
      { method = "POST", json = { a = 1 }, query = { q = "a b&é", n = { 1, 2 } } }
    )
    node:eval(REQUEST, HOOK .. "?a=1", {
      method = "PUT",
      json = false,
      query = { b = false },
      headers = { ["Content-Type"] = "text/x" },
    })
    local seen = {}
    for i, r in ipairs(c:http_requests()) do
      seen[i] = { r.url, r.body, r.headers["content-type"] }
    end
    t.eq(seen, {
      { HOOK .. "?n=1&n=2&q=a%20b%26%C3%A9", '{"a":1}', "application/json" },
      { HOOK .. "?a=1&b=false", "false", "text/x" },
    })
  end)

  t.it("can have any valid method", function()
    local c <close> = t.cluster { n = 1 }
    c:http_server(HOOK, function(_, request)
      return { body = request.method .. request.body }
    end)
    c:start()
    local node = c:wait_leader()
    for _, method in ipairs { "PURGE", "M-SEARCH", "x.Custom", ("A"):rep(32) } do
      t.eq(node:eval(REQUEST, HOOK, { method = method, body = "!" }).body, method .. "!")
    end
    local TRY = "return select(2, pcall(mk.http.request, { url = 'http://a/', method = ... }))"
    for _, method in ipairs { "", "GET /", "GET\r\n", "A\0", "É", ("A"):rep(33) } do
      t.match(node:eval(TRY, method), "method must be a word of at most 32 characters")
    end
    t.match(node:eval(TRY, "post"), 'methods are case%-sensitive; use "POST"')
    t.match(
      node:eval "return select(2, pcall(require('moonkeeper.core').http_request, 'A B'))",
      "token"
    )
  end, { modes = { "sim" } }) -- A real mock server accepts only the methods of a route.

  t.it("fails promptly with a descriptive error", function(mode)
    local c <close> = t.cluster { n = 1, mode = mode }
    c:http_server(HOOK, { status = { 500, 200 }, latency_ms = 1 })
    c:http_server("http://slow.example/", { latency_ms = 3000 })
    c:http_server("http://down.example/", { down = true })
    c:http_server("http://cut.example/", { blocked_nodes = { 1 } })
    c:http_server("http://big.example/", { body = ("x"):rep(1000) })
    c:start()
    local node = c:wait_leader()
    t.eq(node:eval(REQUEST, HOOK, {}).status, 500)
    t.eq(node:eval(REQUEST, HOOK, {}).status, 200)
    t.eq(node:eval(REQUEST, HOOK, {}).status, 200)
    local began = c:now_ms()
    t.match(
      select(2, node:eval(REQUEST, "http://slow.example/", { timeout_ms = 200 })),
      "^timeout: "
    )
    t.ge(c:now_ms() - began, 199)
    t.lt(c:now_ms() - began, 1500)
    for _, host in ipairs { "down", "cut", "none" } do
      t.match(
        select(2, node:eval(REQUEST, ("http://%s.example/"):format(host), {})),
        "^unreachable: "
      )
    end
    t.match(
      select(2, node:eval(REQUEST, "http://big.example/", { max_bytes = 999 })),
      "^too_large: "
    )
    t.eq(#node:eval(REQUEST, "http://big.example/", { max_bytes = 1000 }).body, 1000)
    t.match(
      select(2, node:eval(REQUEST, "hook.example", {})),
      "^invalid: .* must start with http://"
    )
    for message, o in pairs {
      ["the value of a contains a line break"] = { headers = { a = "b\r\nc: d" } },
      ["header name must be an ASCII token"] = { headers = { ["a:"] = "b" } },
      ["unknown option 'methd'"] = { methd = "GET" },
      ["method must be a word"] = { method = "GET /" },
    } do
      local r, err = node:eval(REQUEST, HOOK, o)
      t.err("rejected", r, err)
      t.match(err.message, message)
    end
  end)

  t.it("is canceled with its task", function(mode)
    local c <close> = t.cluster { n = 1, mode = mode }
    c:http_server("http://slow.example/", { latency_ms = { 1000, 1000 } })
    c:start()
    local node = c:wait_leader()
    t.eq(
      node:eval [[
      local r, err = mk.task.with_timeout(50, function() return mk.http.get "http://slow.example/" end)
      return err.code ]],
      "timeout"
    )
    c:run_for(1500)
    for _, request in ipairs(c:http_requests()) do
      t.eq(request.delivered, false)
    end
  end)
end)

t.describe("a request interrupted by a node crash", function()
  t.it("may or may not reach the server, depending on the seed [slow]", function()
    local arrived, lost = 0, 0
    for seed = 1, 40 do
      local c <close> = t.cluster { n = 1, seed = seed }
      c:http_server(HOOK, { latency_ms = { 10, 20 } })
      c:start()
      local node = c:wait_leader()
      t.ok(node:eval(
        [[ local url = ...
        mk.task.spawn(function() mk.http.get(url) end)
        return true ]],
        HOOK
      ))
      c:run_for(math.random(0, 9))
      c:crash(1)
      c:run_for(100)
      local all = c:http_requests()
      if all[1] then
        arrived = arrived + 1
        t.eq(all[1].delivered, false)
      else
        lost = lost + 1
      end
    end
    t.gt(arrived, 3)
    t.gt(lost, 3)
  end, { modes = { "sim" } })
end)

t.describe("an unreliable server", function()
  t.it("produces every kind of failure and records delivered responses", function()
    local c <close> = t.cluster { n = 1 }
    c:http_server(HOOK, { failure_rate = 0.7, latency_ms = { 1, 5 } })
    c:start()
    local node = c:wait_leader()
    local seen, ok = {}, 0
    for _ = 1, 200 do
      local r, err = node:eval(REQUEST, HOOK, { timeout_ms = 50 })
      local kind = r and r.status or err:match "^(%w+):"
      seen[kind] = (seen[kind] or 0) + 1
      ok = ok + (r and 1 or 0)
    end
    for _, kind in ipairs { 200, 503, "unreachable", "timeout" } do
      t.gt(seen[kind] or 0, 10)
    end
    local received, answered = 0, 0
    for _, request in ipairs(c:http_requests()) do
      received = received + 1
      answered = answered + (request.delivered and 1 or 0)
    end
    t.eq(answered, ok)
    t.gt(received, answered)
    t.lt(received, 200)
  end, { modes = { "sim" }, seeds = 3 })
end)
