-- The option `check` of mk.exec.run and of HTTP requests.
local t = require "moonkeeper.test"

t.requires "sim"

local function start()
  local c = t.cluster { n = 1 }
  c:program("exit", function(_, argv)
    return { code = tonumber(argv[2]), run_ms = 10, stdout = "out", stderr = argv[3] }
  end)
  c:program("hang", {})
  c:http_server("http://hunter2.example/", function(_, request)
    return { status = tonumber(request.url:match "%d+$") }
  end)
  c:start()
  c:wait_leader()
  return c
end

-- Returns the text of the error that a call raises, or else of its result.
local function try(c, call)
  return (c:node(1):eval(("tostring((select(2, pcall(function() return %s end))))"):format(call)))
end

t.it("a checked program raises an error unless it exits with 0", function()
  local c <close> = start()
  t.eq(try(c, "mk.exec.run({ 'exit', '0' }, { check = true }).stdout"), "out")
  t.eq(try(c, "mk.exec.run({ 'exit', '3' }, { check = false }).code"), "3")
  t.eq(
    try(c, "mk.exec.run({ 'hang' }, { check = true, timeout_ms = 5 })"),
    "hang failed: the program exceeded timeout_ms"
  )
  t.match(
    try(c, "mk.exec.run({ 'exit' }, { check = true, user = 'unknown' })"),
    "exit failed: the program did not start"
  )
end)

for _, options in ipairs { "check = true", "check = true, stderr = 'capture'" } do
  t.it("the error output is only logged, with " .. options, function()
    local c <close> = start()
    t.eq(
      try(c, ([[mk.exec.run({ 'exit', '3', 'warming up\nno disk\n' }, { %s })]]):format(options)),
      "exit failed: the program exited with code 3"
    )
    t.match(
      try(c, "mk.json.encode((require('moonkeeper.core').request('app_logs', 'n1')))"),
      "warming up"
    )
  end)
end

t.it("check is rejected where it would have no effect", function()
  local c <close> = start()
  t.match(try(c, "mk.exec.run { 'hang', check = true }"), "check is not part of argv")
  t.match(try(c, "mk.exec.spawn({ 'hang' }, { check = true })"), "check requires mk.exec.run")
end)

t.it("a checked request raises an error without a 2xx status", function()
  local c <close> = start()
  local function get(url)
    return try(c, ("mk.http.get('http://%s', { check = true }).status"):format(url))
  end
  t.eq({ get "hunter2.example/200", get "hunter2.example/299" }, { "200", "299" })
  t.eq(
    get "hunter2.example/300",
    "GET to hunter2.example failed: the server answered with status 300"
  )
  t.match(get "absent.example/", "^unreachable: GET to absent.example failed: no response")
  t.match(get "user:password@absent.example/", "GET to absent.example failed")
end)

for call, status in pairs { program = "exited with code 12", request = "answered with status 503" } do
  t.it(("the status of a %s is shown although the app has secrets"):format(call), function()
    local c <close> = start()
    c:allow_errors()
    t.ok(c:node(1):eval "mk.fs.write('/secret', 'HUNTER2')")
    local config = { call = call, secret = { from_file = "/secret" } }
    local _, err =
      c:deploy("app", "tests/scenarios/scripts/checked.lua", { config = config, trial_ms = 1000 })
    t.match(tostring(err), status .. "; error text withheld.*checked.lua:%d")
    t.eq(tostring(err):lower():find "hunter2", nil)
  end)
end
