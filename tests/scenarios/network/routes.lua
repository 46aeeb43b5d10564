-- HTTP requests served by scripts through mk.http.route.
local t = require "moonkeeper.test"
local mk = require "moonkeeper"

local function cluster(mode, n)
  local c =
    t.cluster { n = n or 1, mode = mode, scripts = { "tests/scenarios/scripts/routes.lua" } }
  c:start()
  c:wait_leader()
  c:run_until(function()
    return c:node(1):http("GET", "/missing").status == 404
  end, 5000, "n1 has caught up")
  return c, c:node(1)
end

t.describe("a route", function()
  t.it("is matched by path and method", function(mode)
    local c <close>, node = cluster(mode)
    c:run_until(function()
      return node:http("GET", "/any").status == 200
    end, 5000)
    t.eq(node:http("GET", "/hello/you?from=me+and%20you&from=x").body, "hello you, me and you")
    t.eq(node:http("GET", "/hello/world").body, "the world itself")
    t.eq(node:http("GET", "/hello/a%62c").body, "hello abc, nobody")
    local r = node:http("POST", "/echo/a/b//c?d=e", '{"x":1}', { headers = { ["X-Agent"] = "me" } })
    t.eq(r.status, 201)
    t.eq(r.headers["content-type"], "application/json")
    t.eq(r.headers["x-method"], "POST")
    t.eq(r.headers["set-cookie"], "a=1, b=2")
    t.match(r.body, '"rest":"a/b//c"')
    t.match(r.body, '"agent":"me"')
    t.eq(node:http("DELETE", "/any").body, "DELETE")
    t.eq(node:http("PUT", "/any").body, "put")
    t.eq(node:http("HEAD", "/hello/you").status, 200)
  end)

  t.it("for HEAD takes precedence over one for GET", function(mode)
    local _ <close>, node = cluster(mode)
    t.ok(node:eval [[
      mk.http.route("HEAD", "/head-first", function() return { status = 204 } end)
      mk.http.route("GET", "/head-first", function() return { status = 200 } end)
      mk.http.route("GET", "/get-first", function() return { status = 200 } end)
      mk.http.route("HEAD", "/get-first", function() return { status = 204 } end)
      return true
    ]])
    for _, path in ipairs { "/head-first", "/get-first" } do
      t.eq({ node:http("HEAD", path).status, node:http("GET", path).status }, { 204, 200 }, path)
    end
  end)

  t.it("encodes the field json of its response", function(mode)
    local _ <close>, node = cluster(mode)
    local r = node:http("POST", "/json", '{"a":[1]}')
    t.eq({ r.status, r.body, r.headers["content-type"] }, { 200, '{"a":[1]}', "application/json" })
    r = node:http("POST", "/json?type=text/x", "false")
    t.eq({ r.body, r.headers["content-type"] }, { "false", "text/x" })
  end)

  t.it(
    "returns a JSON error when it is missing, fails or exceeds a time limit [slow]",
    function(mode)
      local c <close>, node = cluster(mode)
      c:allow_errors()
      c:run_until(function()
        return node:http("GET", "/any").status == 200
      end, 5000)
      for path, expected in pairs {
        ["/hello"] = { 404, "not_found" },
        ["/hello/"] = { 404, "not_found" },
        ["/hello/a/b"] = { 404, "not_found" },
        ["/echo/x"] = { 405, "invalid" },
        ["/raise"] = { 500, "io" },
        ["/nothing"] = { 500, "io" },
        ["/split"] = { 500, "io" },
        ["/spin"] = { 500, "CPU time" },
        ["/slow?ms=5000"] = { 504, "timeout" },
      } do
        local r = node:http("GET", path)
        t.eq(r.status, expected[1], path)
        t.match(r.body, '^{"error":{"code":"')
        t.match(r.body, expected[2], path)
      end
      t.eq(node:http("GET", "/slow?ms=50").status, 200)
      t.eq(node:http("GET", "/hello/you").body, "hello you, nobody")
    end
  )

  t.it("responds when its handler returns, while child tasks continue", function(mode)
    local c <close>, node = cluster(mode)
    c:run_until(function()
      return node:http("GET", "/any").status == 200
    end, 5000)
    local started_ms = c:now_ms()
    t.eq(node:http("POST", "/later", "done").status, 202)
    t.lt(c:now_ms() - started_ms, 300)
    c:run_until(function()
      return node:eval "return mk.kv.get 'later'" == "done"
    end, 5000)
    t.eq(#c:events { name = "error" }, 0)
  end)

  t.it("can block on cluster operations and can be removed", function(mode)
    local c <close>, node = cluster(mode, 3)
    c:run_until(function()
      return node:http("GET", "/any").status == 200
    end, 5000)
    t.eq(node:http("GET", "/kvset?value=a%20b").status, 200)
    t.eq(t.ok(c:query("kv", "get", { key = "seen" })).value, "a b")
    t.eq(node:http("GET", "/gone").status, 200)
    t.eq(node:http("POST", "/remove").status, 204)
    t.eq(node:http("GET", "/gone").status, 404)
  end)

  t.it("cannot be registered with a reserved, duplicate or malformed path", function(mode)
    local _ <close>, node = cluster(mode)
    for path, pattern in pairs {
      ["/status"] = "path /status is reserved",
      ["/kv/mine"] = "path /kv/mine is reserved",
      ["/"] = "path / is reserved",
      ["/any"] = "app 'routes' already handles %* /any",
      ["any"] = "must start with a slash",
      ["/:"] = "must be followed by a name",
      ["/*a/b"] = "must be the last segment",
    } do
      local r, err = node:eval("local r = mk.http.route('*', ..., function() end) return r", path)
      t.err("rejected", r, err)
      t.match(err.message, pattern, path)
      t.match(err.message, "eval:1: ", "the error includes the script's line number")
    end
    t.ok(
      node:eval "mk.http.route('GET', '/:all', function() return { body = 'rest' } end) return true"
    )
    t.eq(node:http("GET", "/unknown").body, "rest")
  end)

  t.it(
    "is unavailable in simulation if it is built in, and the response suggests --real",
    function(mode)
      local c <close>, node = cluster(mode)
      c:run_until(function()
        return node:http("GET", "/any").status == 200
      end, 5000)
      t.match(node:http("GET", "/status").body, "moonkeeper test %-%-real")
    end,
    { modes = { "sim" } }
  )

  t.it("is unreachable while its node is down", function(mode)
    local c <close>, node = cluster(mode)
    c:run_until(function()
      return node:http("GET", "/any").status == 200
    end, 5000)
    c:crash(1)
    t.err("unreachable", node:http("GET", "/any"))
    c:restart(1)
    c:run_until(function()
      local r = node:http("GET", "/any")
      return r and r.status == 200
    end, 5000)
  end)
end)

t.it("a response with status 204 or 304 has no body", function(mode)
  local _ <close>, node = cluster(mode)
  t.ok(node:eval [[
    local function stream(send) while true do send "x" end end
    local responses = { text = { body = "x" }, json = { json = {} }, stream = { body = stream } }
    mk.http.route("GET", "/empty/:kind/:status", function(request)
      local response = responses[request.params.kind]
      response.status = tonumber(request.params.status)
      return response
    end)
    return true]])
  for _, status in ipairs { 204, 304 } do
    for _, kind in ipairs { "text", "json", "stream" } do
      local response = t.ok(node:http("GET", ("/empty/%s/%d"):format(kind, status)))
      t.eq({ response.status, response.body }, { status, "" }, kind)
    end
  end
end)

t.describe("a streaming response", function()
  t.it("is delivered in full regardless of the route timeout", function(mode)
    local c <close>, node = cluster(mode)
    c:run_until(function()
      return node:http("GET", "/any").status == 200
    end, 5000)
    local r = node:http("GET", "/count/5?ms=100")
    t.eq(r.status, 200)
    t.eq(r.headers["content-type"], "application/x-ndjson")
    t.eq(r.body, "1\n2\n3\n4\n5\n")
    t.eq(node:http("HEAD", "/count/5").body, "")
    t.eq(#node:http("GET", "/count/30000").body, 168894)
    t.eq(node:http("GET", "/any").status, 200)
  end)

  t.it("is aborted when its handler fails", function(mode)
    local c <close>, node = cluster(mode)
    c:allow_errors "no luck"
    c:run_until(function()
      return node:http("GET", "/any").status == 200
    end, 5000)
    t.err("unreachable", node:http("GET", "/count/5?fail=3"))
    t.err("unreachable", node:http("GET", "/count/5?fail=5"))
  end)

  t.it("is canceled together with its task when the client disconnects", function(mode)
    local c <close>, node = cluster(mode)
    c:run_until(function()
      return node:http("GET", "/any").status == 200
    end, 5000)
    t.err("timeout", node:http("GET", "/endless", "", { timeout_ms = 500 }))
    c:run_until(function()
      return node:eval "return mk.kv.get 'left'"
    end, 5000)
    t.eq(#c:events { name = "error" }, 0)
  end)

  t.it("is closed when its script is unloaded and does not delay the reload", function(mode)
    local c <close>, node = cluster(mode)
    c:run_until(function()
      return node:http("GET", "/any").status == 200
    end, 5000)
    local ended
    mk.task.spawn(function()
      local r, err = node:http("GET", "/endless")
      ended = err and err.code or r.status
    end)
    c:run_for(300)
    local started_ms = c:now_ms()
    t.ok(c:reload(1, { scripts = { "tests/scenarios/scripts/election_recorder.lua" } }))
    t.lt(c:now_ms() - started_ms, 1500)
    c:run_until(function()
      return ended
    end, 5000)
    t.eq(ended, "unreachable")
  end)

  t.it("does not block other requests, even with 1,000 open streams", function()
    local c <close>, node = cluster("sim")
    c:run_until(function()
      return node:http("GET", "/any").status == 200
    end, 5000)
    local responses, tasks = {}, {}
    for _ = 1, 1000 do
      tasks[#tasks + 1] = mk.task.spawn(function()
        local r, err = node:http("GET", "/count/2?ms=3000")
        local kind = r and r.body or err.code
        responses[kind] = (responses[kind] or 0) + 1
      end)
    end
    t.eq(node:http("GET", "/any").status, 200)
    for _, task in ipairs(tasks) do
      task:join()
    end
    t.eq(responses, { ["1\n2\n"] = 1000 })
  end, { modes = { "sim" } })
end)

t.describe("routes", function()
  t.it("are removed with their app", function(mode)
    local c <close>, node = cluster(mode)
    c:run_until(function()
      return node:http("GET", "/any").status == 200
    end, 5000)
    t.ok(c:reload(1, { scripts = { "tests/scenarios/scripts/election_recorder.lua" } }))
    t.eq(node:http("GET", "/any").status, 404)
    t.ok(c:reload(1, { scripts = { "tests/scenarios/scripts/routes.lua" } }))
    t.eq(node:http("GET", "/any").status, 200)
  end)
end)

t.describe("requests beyond the limit", function()
  t.it("wait until earlier requests have finished", function()
    local c <close>, node = cluster("sim")
    c:run_until(function()
      return node:http("GET", "/any").status == 200
    end, 5000)
    local responses, tasks = {}, {}
    for i = 1, 2100 do
      tasks[i] = mk.task.spawn(function()
        local r = node:http("GET", "/slow?ms=200")
        local kind = r and r.status or "refused"
        responses[kind] = (responses[kind] or 0) + 1
      end)
    end
    for _, task in ipairs(tasks) do
      task:join()
    end
    t.eq(responses, { [200] = 2100 })
    t.eq(node:http("GET", "/any").status, 200)
  end, { modes = { "sim" } })
end)

t.describe("a cross-origin request", function()
  t.it("cannot write unless the route allows it", function(mode)
    local c <close>, node = cluster(mode)
    c:run_until(function()
      return node:http("GET", "/any").status == 200
    end, 5000)
    local from = { headers = { Origin = "http://evil.example" } }
    t.eq(node:http("POST", "/echo/x", "", from).status, 403)
    t.eq(node:http("GET", "/any", "", from).status, 200)
    if mode == "real" then
      t.eq(node:http("GET", "/status").status, 200)
    end
    local image = { headers = { ["Sec-Fetch-Site"] = "cross-site" } }
    t.eq(node:http("POST", "/echo/x", "", image).status, 403)
    t.eq(node:http("GET", "/any", "", image).status, 200)
    t.eq(node:http("GET", "/own", "", image).status, 403)
    t.eq(
      node:http("GET", "/own", "", { headers = { ["Sec-Fetch-Site"] = "same-origin" } }).status,
      200
    )
    t.eq(node:http("POST", "/others", "", from).status, 200)
  end, { modes = { "sim", "real" } })
end)

t.describe("a request with the option user", function()
  local function start(mode, n)
    local c = cluster(mode, n)
    local node = c:node(n)
    node:eval [[
      local function write(request)
        local _, err = mk.kv.set(request.params.key, 1)
        return { status = 200, body = ("%s %s"):format(request.user, err and err.code) }
      end
      mk.http.route("PUT", "/keys/:key", write, { as_user = true })
      mk.http.route("PUT", "/public/:key", write, { permission = "public" })
      mk.http.route("PUT", "/operate/:key", write, { permission = "operate" })
    ]]
    c:add_user("ann", { "route /keys", "write a" })
    return c, node
  end

  t.it("has the name and the permissions of that user", function(mode)
    local c <close>, node = start(mode, 3)
    t.eq(node:http("PUT", "/keys/a", nil, { user = "ann" }).body, "ann nil")
    t.eq(node:http("PUT", "/keys/b", nil, { user = "ann" }).body, "ann denied")
    t.eq(node:http("PUT", "/operate/a", nil, { user = "ann" }).status, 403)
    c:add_user("bob", { "operate" })
    t.eq(node:http("PUT", "/operate/a", nil, { user = "bob" }).status, 200)
    t.eq(node:http("PUT", "/keys/a", nil, { user = "bob" }).status, 403)
  end)

  t.it("reaches only public routes without a valid token", function(mode)
    local c <close>, node = start(mode, 1)
    t.eq(node:http("PUT", "/keys/a", nil, { user = false }).status, 401)
    t.eq(node:http("PUT", "/public/a", nil, { user = false }).body, "nil nil")
    c:crash(1)
    t.eq(select(2, node:http("PUT", "/public/a", nil, { user = "ann" })).code, "unreachable")
  end, { modes = { "sim" } })

  t.it("gets 503 from a node that cannot verify the token", function(mode)
    local c <close> = cluster(mode, 3)
    c:isolate(3)
    c:run_for(5000)
    t.eq(c:node(3):http("GET", "/any", nil, { user = false }).status, 503)
  end, { modes = { "sim" } })

  t.it("rejects a misspelled user or permission", function(mode)
    local c <close>, node = start(mode, 1)
    local _, err = pcall(node.http, node, "GET", "/any", nil, { user = "anne" })
    t.match(tostring(err), "routes.lua:%d+: http: unknown user anne")
    t.match(tostring(select(2, pcall(c.add_user, c, "bob", { "obsreve" }))), "did you mean observe")
    t.match(
      tostring(select(2, pcall(c.add_user, c, "bob", "observe"))),
      "expected a name and a list"
    )
    t.match(tostring(select(2, pcall(c.add_user, c, "ann", { "observe" }))), "already exists")
  end, { modes = { "sim" } })
end)
