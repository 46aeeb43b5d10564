-- Tests of the invariant checks that the test framework provides.
local t = require "moonkeeper.test"

t.requires "sim"

local URL = "http://bank.example/pay"

local function cluster()
  local c = t.cluster { n = 2 }
  c:program("job", { run_ms = 100 })
  c:program("other", { run_ms = 100 })
  c:http_server("http://bank.example/", function(_, request)
    return { status = tonumber(request.headers.status) }
  end)
  c:start()
  c:wait_leader()
  return c
end

local function spawn(c, id, argv, env)
  c:node(id):eval("mk.task.spawn(mk.exec.run, ...) mk.task.sleep(10)", argv, { env = env })
end

local function post(c, id, url, body, headers)
  t.ok(c:node(id):eval("return mk.http.post(...)", url, { body = body, headers = headers }))
end

-- Returns the message of a check that must fail, with times replaced by T.
local function failure(c, method, opts)
  local ok, err = pcall(c[method], c, opts)
  t.eq(ok, false, method .. " fails")
  t.match(tostring(err), "^[^\n]*invariants%.lua:%d+: ")
  return (tostring(err):gsub("^.-:%d+: ", ""):gsub("%d+%.%d+ s", "T"))
end

local function arguments(run)
  return run.arguments
end

local function body(request)
  return request.body
end

t.it("check_no_overlap compares the runs with the same key on all nodes", function()
  local c <close> = cluster()
  spawn(c, 1, { "job", "a" })
  c:run_for(200)
  spawn(c, 2, { "job", "a" })
  t.eq(#c:check_no_overlap { program = "job" }, 2)
  spawn(c, 1, { "other", "b" })
  c:check_no_overlap { program = "job" }
  c:check_no_overlap { program = { "job", "other" }, key = arguments }
  t.eq(
    failure(c, "check_no_overlap", { program = { "job", "other" } }),
    [[
two runs of job or other overlapped:
  n2 started "job a" at T, which is still running
  n1 started "other b" at T, which is still running]]
  )
  spawn(c, 1, { "job", "a" })
  c:crash(2)
  c:run_for(200)
  t.eq(
    failure(c, "check_no_overlap", { program = { "job", "other" }, key = arguments }),
    [[
two runs of job or other overlapped for the key "a":
  n2 started "job a" at T, which was killed by SIGKILL at T
  n1 started "job a" at T, which exited with code 0 at T]]
  )
end)

t.it("check_at_most_once counts the requests that the server did not reject", function()
  local c <close> = cluster()
  post(c, 1, URL, "7", { status = "503" })
  post(c, 1, URL, "7")
  post(c, 1, URL .. "/late", "7")
  post(c, 1, "http://bank.example/other", "7")
  t.eq(#c:check_at_most_once { url = URL }, 2)
  t.eq(
    failure(c, "check_at_most_once", { url = URL, key = body }),
    [[
the request for the key "7" was received 2 times:
  n1 sent POST http://bank.example/pay at T and received status 200
  n1 sent POST http://bank.example/pay/late at T and received status 200]]
  )
  c:check_at_most_once {
    url = URL,
    key = body,
    where = function(request)
      return request.url == URL
    end,
  }
  for _ = 1, 6 do
    post(c, 2, URL, "7")
  end
  t.match(
    failure(c, "check_at_most_once", { url = URL }),
    '^"POST http://bank.example/pay 7" was received 7 times:\n  n1 .*\n  and 2 more$'
  )

  spawn(c, 1, { "job", "a" })
  spawn(c, 1, { "job", "b" })
  c:check_at_most_once { program = "job" }
  spawn(c, 2, { "job", "a" })
  t.match(
    failure(c, "check_at_most_once", { program = "job" }),
    '^"job a" was started 2 times:\n  n1 .*  n2'
  )
end)

t.it("check_at_least_once lists the missing keys", function()
  local c <close> = cluster()
  local opts = { url = URL, key = body, keys = { "a", "b", "c" } }
  t.match(failure(c, "check_at_least_once", opts), "3 of 3 keys.*there was no request$")
  post(c, 2, URL, "b")
  post(c, 1, URL, "a", { status = "500" })
  t.eq(
    failure(c, "check_at_least_once", opts),
    [[
by T, http://bank.example/pay had no request for 2 of 3 keys:
  missing: "a", "c"
  the last request had the key "b": n2 sent POST http://bank.example/pay at T and received status 200]]
  )
  post(c, 1, URL, "a")
  post(c, 1, URL, "c")
  t.eq(#c:check_at_least_once(opts), 3)
end)

t.it("check_token_order compares the tokens of each lock", function()
  local c <close> = cluster()
  local run_locked = "return mk.lock.with(..., {}, function() return mk.exec.run { 'job' } end)"
  for _, name in ipairs { "a", "b", "a" } do
    t.ok(c:node(1):eval(run_locked, name))
  end
  local stale = c:check_token_order({ program = "job" })[1].env
  spawn(c, 1, { "job" }, { MOONKEEPER_FENCE = "1", MOONKEEPER_FENCE_KEY = "lock/c/1" })
  c:check_token_order { program = "job" }
  spawn(c, 2, { "job" }, stale)
  t.match(
    failure(c, "check_token_order", { program = "job" }),
    '^the fencing token of job decreased for the key "lock/a":\n  token %d+: n1 .*\n  token '
      .. stale.MOONKEEPER_FENCE
      .. ": n2 "
  )
  spawn(c, 1, { "other" })
  t.match(
    failure(c, "check_token_order", { program = "other" }),
    "^a run has no fencing token:\n  n1 "
  )

  local opts = { url = URL, token = body }
  post(c, 1, URL, "10")
  post(c, 1, URL, "10")
  post(c, 2, URL, "9", { status = "409" })
  c:check_token_order(opts)
  post(c, 2, URL, "9")
  t.match(failure(c, "check_token_order", opts), "decreased:\n  token 10: n1 .*\n  token 9: n2 ")
end)

t.it("a check rejects options that would let it pass vacuously", function()
  local c <close> = cluster()
  post(c, 1, URL, "a")
  for _, case in ipairs {
    { "check_no_overlap", nil, "specify program$" },
    { "check_no_overlap", { program = "jb" }, 'unknown program "jb"' },
    { "check_no_overlap", { program = {} }, "list of programs is empty" },
    { "check_no_overlap", { url = URL }, "unknown option" },
    { "check_at_most_once", { url = URL, program = "job" }, "either program or url" },
    { "check_at_most_once", { url = "http://bnak.example/" }, "no server receives" },
    {
      "check_at_most_once",
      {
        url = URL,
        key = function(r)
          return r.id
        end,
      },
      "got nil for this request",
    },
    { "check_at_least_once", { url = URL, key = body, keys = {} }, "nonempty list of keys" },
    { "check_token_order", { url = URL }, "requires a token function" },
  } do
    t.match(failure(c, case[1], case[2]), case[3])
  end
end)

t.it("requests count only if the server processed them", function()
  local c <close> = cluster()
  local served = {}
  c:http_server(URL, function(_, request)
    table.insert(served, request.body)
  end, { failure_rate = 1 })
  for i = 1, 40 do
    c:node(1):eval("mk.http.post(...)", URL, { body = tostring(i), timeout_ms = 100 })
  end
  local counted = {}
  for i, request in ipairs(c:check_at_most_once { url = URL }) do
    counted[i] = request.body
  end
  t.gt(#served, 0)
  t.eq(counted, served)
end)

t.it("a run has its input even if the program exits without reading it", function()
  local c <close> = cluster()
  c:program("quick", function() end)
  t.ok(c:node(1):eval 'return mk.exec.run({ "quick" }, { stdin = "secret" })')
  t.eq(c:programs("quick")[1].stdin, "secret")
end)
