-- What a script and a mock observe when a dependency fails or is slow, or when a host is broken.
local t = require "moonkeeper.test"

t.requires "sim"

local URL, ADDRESS = "http://bank.example/", "db.example:5"

-- Each call returns its outcome as text.
local CALLS = {
  http = [[local r, err = mk.http.get("http://bank.example/", { timeout_ms = 2000 })
    return r and tostring(r.status) or err.code]],
  program = [[local r, err = mk.exec.run({ "dump" }, { timeout_ms = 2000 })
    return r and (r.code or r.signal) .. " " .. r.stdout or err.code]],
  file = [[local _, err = mk.fs.write("file", "text") return err and err.code or "ok"]],
  socket = [[local socket <close>, err = mk.net.connect("db.example:5", { timeout_ms = 2000 })
    if not socket then return err.code end
    socket:send "query\n"
    local line, failure = socket:receive()
    return line or failure.code]],
}
local SUCCESS = { http = "200", program = "0 abcd", file = "ok", socket = "rows" }
local MOCKS = { http = URL, program = "dump", file = "mk.fs", socket = ADDRESS }

local c, effects

t.before_each(function()
  c, effects = t.cluster { n = 2 }, 0
  c:http_server(URL, function()
    effects = effects + 1
  end)
  c:program("dump", function()
    effects = effects + 1
    return { stdout = "abcd" }
  end)
  c:tcp_server(ADDRESS, function(_, connection)
    while connection:receive() do
      effects = effects + 1
      connection:send "rows\n"
    end
  end)
  c:start()
  c:wait_leader()
end)

-- Returns the outcome and the whole seconds that it took.
local function call(id, kind)
  local start_ms = c:now_ms()
  return t.ok(c:node(id):eval(CALLS[kind])), (c:now_ms() - start_ms) // 1000
end

-- The columns are the outcome, its seconds, and the effects when the call returns and when the
-- fault ends.
for _, case in ipairs {
  { { fault = "http_error", kind = "http" }, "503", 0, 0, 0 },
  { { fault = "refuse", kind = "http" }, "unreachable", 0, 0, 0 },
  { { fault = "slow_reply", kind = "http" }, "200", 1, 1, 1 },
  { { fault = "late_request", kind = "http" }, "timeout", 2, 0, 1 },
  { { fault = "refuse", kind = "socket" }, "unreachable", 0, 0, 0 },
  { { fault = "slow_reply", kind = "socket", call = "send" }, "rows", 1, 1, 1 },
  { { fault = "late_request", kind = "socket" }, "timeout", 2, 0, 1 },
  { { fault = "start_error", kind = "program" }, "not_found", 0, 0, 0 },
  { { fault = "exit_error", kind = "program", status = 75 }, "75 ", 0, 0, 0 },
  { { fault = "partial_output", kind = "program" }, "1 ab", 0, 1, 1 },
  { { fault = "slow_reply", kind = "program" }, "0 abcd", 1, 1, 1 },
  { { fault = "file_error", kind = "file" }, "no_space", 0, 0, 0 },
} do
  local fault = table.remove(case, 1)
  t.it(("%s affects one %s call"):format(fault.fault, fault.kind), function()
    local injection = c:inject(fault)
    local observed = { call(1, fault.kind) }
    observed[3] = effects
    injection:wait()
    observed[4] = effects
    t.eq(observed, case)
    t.eq(call(1, fault.kind), SUCCESS[fault.kind])
  end)
end

for _, case in ipairs {
  { "host_error", "http", "unreachable" },
  { "host_error", "http", "502", 502 },
  { "host_error", "socket", "unreachable" },
  { "host_error", "program", "1 " },
  { "host_error", "file", "no_space" },
  { "host_hang", "http", "timeout" },
  { "host_hang", "socket", "timeout" },
  { "host_hang", "program", "TERM " },
} do
  local fault, kind, outcome, status = table.unpack(case)
  t.it(("%s gives '%s' for all %s calls of one node"):format(fault, outcome, kind), function()
    local injection =
      c:inject { fault = fault, mock = MOCKS[kind], target = 1, status = status, for_ms = 9000 }
    c:run_for(1)
    t.eq({ call(1, kind), call(1, kind), effects }, { outcome, outcome, 0 })
    t.eq({ c:node(1):is_broken(MOCKS[kind]), c:node(2):is_broken() }, { true, false })
    for other, success in pairs(SUCCESS) do
      t.eq(call(other == kind and 2 or 1, other), success)
    end
    injection:wait()
    t.eq({ call(1, kind), c:node(1):is_broken() }, { SUCCESS[kind], false })
  end)
end

for _, case in ipairs { { "http", "unreachable" }, { "socket", "unreachable" }, { "program", "1 " } } do
  local kind, outcome = table.unpack(case)
  t.it(
    ("dependency_down fails the %s calls of all nodes, even of one that was down"):format(kind),
    function()
      c:crash(1)
      local injection = c:inject { fault = "dependency_down", mock = MOCKS[kind], for_ms = 2000 }
      c:run_for(1)
      c:restart(1)
      t.eq({ call(1, kind), call(2, kind), effects }, { outcome, outcome, 0 })
      t.eq({ c:node(2):is_broken(MOCKS[kind]), (call(2, "file")) }, { true, SUCCESS.file })
      injection:wait()
      t.eq({ call(2, kind), c:node(2):is_broken() }, { SUCCESS[kind], false })
    end
  )
end

t.it("host_error ends the runs and connections that began earlier", function()
  c:program "daemon"
  c:inject { fault = "host_error", mock = "daemon", target = 1, delay_ms = 500 }
  t.eq(c:node(1):eval 'return mk.exec.run { "daemon" }.code', 1)
  c:inject { fault = "host_error", mock = ADDRESS, target = 1, delay_ms = 500 }
  t.eq(
    c:node(1):eval 'return select(2, mk.net.connect "db.example:5":receive()).code',
    "unreachable"
  )
end)

t.it("a drain by the test outlasts the fault", function()
  local injection = c:inject { fault = "drain", target = 2 }
  c:run_for(100)
  c:drain(2, 0)
  injection:wait()
  t.eq(t.ok(c:query("kv", "get", { key = "mk.control/node/n2/drain" })).value.state, "draining")
end)

t.it("reconfigure deploys new settings, and the schema ignores its hidden one [slow]", function()
  t.ok(
    c:deploy(
      "app",
      "tests/scenarios/scripts/deployed",
      { config = { label = "one" }, trial_ms = 0 }
    )
  )
  t.ok(c:deploy("request", "bundled:request", { trial_ms = 0 }))
  c:inject { fault = "reconfigure", settings = { app = { label = "two" } } }:wait()
  t.eq({ c:node(2):http("GET", "/label").body, c:wait_rollout "request" }, { "two", 2 })
end)

t.it("invalid options are rejected", function()
  for pattern, fn in pairs {
    ["mock must be one of db"] = function()
      c:inject { fault = "host_error", mock = "dumb" }
    end,
    ["mock must be one of"] = function()
      c:inject { fault = "host_hang" }
    end,
    ["accepts no target"] = function()
      c:inject { fault = "dependency_down", mock = URL, target = 1 }
    end,
    ["not apply to mk.fs"] = function()
      c:inject { fault = "dependency_down", mock = "mk.fs" }
    end,
    ["status must be"] = function()
      c:inject { fault = "exit_error", kind = "program", status = 0 }
    end,
    ["unknown fault of a mock 'crash'"] = function()
      c:program("dump", { faults = { "crash" } })
    end,
    ["unknown fault 'drian'"] = function()
      c:explore { for_ms = 1, exclude = { "drian" } }
    end,
    ["a table for each app"] = function()
      c:explore { for_ms = 1, settings = { level = 1 } }
    end,
    ["did you mean 'dump'"] = function()
      c:node(1):is_broken "dumb"
    end,
    ["either working or program"] = function()
      c:monitor { max_outage_ms = 1 }
    end,
    ['address must be "host:port"'] = function()
      c:tcp_server("db.example", function() end)
    end,
    ["poll_ms must be"] = function()
      c:monitor { program = "dump", poll_ms = 0 }
    end,
  } do
    t.error_matches(fn, pattern)
  end
end)
