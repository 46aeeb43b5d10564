-- Work that does little else than time out is failing, however long its time limits are.
local t = require "moonkeeper.test"

t.requires "sim"

local URL, LONG = "http://feed.example/", { timeout_ms = 10000000 }

local c, is_broken, successes

-- The program "sync" and the server hang on the broken nodes.
local function start(source)
  c, is_broken, successes = t.cluster { heartbeat_ms = 300 }, {}, 0
  c:allow_errors()
  c:program("sync", function(node)
    if is_broken[node.id] then
      return { run_ms = math.huge }
    end
    successes = successes + 1
    return { run_ms = 10, stdout = "done\n" }
  end, { ignores_stop = true })
  c:program("batch", { run_ms = 25000 })
  c:http_server(URL, function(node)
    if is_broken[node.id] then
      c:run_for(3600000)
    end
    successes = successes + 1
  end)
  -- The port is the interval of the messages in seconds. The connection ends after the sixth.
  for _, seconds in ipairs { 10, 100 } do
    c:tcp_server("feed:" .. seconds, function(node, connection)
      connection:send "hello\n"
      for _ = 1, 6 do
        c:run_for(seconds * 1000)
        if seconds == 10 or not is_broken[node.id] then
          connection:send "message\n"
        end
      end
    end)
  end
  c:start()
  c:wait_leader()
  local opts = { config = { source = source }, trial_ms = 0 }
  t.ok(c:deploy("app", "tests/scenarios/scripts/source.lua", opts))
  return c
end

local function loop(step)
  return ('mk.while_leader("sync", function() while true do %s mk.task.sleep(2000) end end)'):format(
    step
  )
end

local function has_error()
  for _, node in ipairs(c:nodes()) do
    for _, problem in ipairs(t.ok(node:status()).problems) do
      if problem.severity ~= "warning" then
        return true
      end
    end
  end
  return false
end

local function count_elections(for_ms)
  local term = c:wait_leader():term()
  c:run_for(for_ms)
  return c:wait_leader():term() - term
end

local RUN = 'mk.exec.run({ "sync" }, { check = true, timeout_ms = %d })'
local RUN_AND_STOP_SLOWLY =
  'mk.exec.run({ "sync" }, { check = true, timeout_ms = 2000, stop_ms = 30000 })'
local READ = 'assert(mk.exec.spawn({ "sync" }, { stdout = "capture" }):read_line(30000))'
local GET = ("mk.http.get(%q)"):format(URL)

for name, step in pairs {
  ["a program"] = RUN:format(30000),
  ["a program that is slow to stop [slow]"] = RUN_AND_STOP_SLOWLY,
  ["with_timeout [slow]"] = 'assert(mk.task.with_timeout(30000, mk.exec.run, { "sync" }))',
  ["a wait for a program [slow]"] = 'assert(mk.exec.spawn({ "sync" }):wait(30000))',
  ["a wait for its output [slow]"] = READ,
  ["three attempts of a request [slow]"] = ("assert(%s or %s or %s)"):format(GET, GET, GET),
  ["a pause and a request [slow]"] = "mk.task.sleep(9000) for _ = 1, 4 do mk.task.sleep(900) end assert("
    .. GET
    .. ")",
} do
  t.it("leaves a leader on which it hangs: " .. name, function()
    local _ <close> = start(loop(step))
    is_broken[c:wait_leader().id] = true
    successes = 0
    t.eq(count_elections(100000), 1)
    t.gt(successes, 0)
  end, LONG)
end

t.it("leaves a leader on which it hangs for a long time limit [slow]", function()
  local _ <close> = start(loop(RUN:format(400000)))
  is_broken[c:wait_leader().id] = true
  t.eq(count_elections(850000), 1)
end, LONG)

t.it("stays if it fails after each long pause [slow]", function()
  local _ <close> = start(loop 'mk.task.sleep(400000) error "planted"')
  t.eq(count_elections(850000), 0)
end, LONG)

t.it("is an error if it is a singleton that hangs everywhere [slow]", function()
  local _ <close> = start(loop(RUN:format(30000)):gsub("while_leader", "singleton"))
  is_broken = { true, true, true }
  c:run_for(90000)
  for _ = 1, 20 do
    t.ok(has_error())
    c:run_for(5000)
  end
end, LONG)

for name, step in pairs {
  ["polls a program that exits by itself"] = 'local p = mk.exec.spawn { "batch" } repeat until p:wait(15000)',
  ["works for longer than its concurrent requests time out"] = 'mk.exec.run { "batch" } '
    .. ("mk.task.map({ 1, 2, 3, 4 }, 4, function() return %s end)"):format(GET),
  ["works for longer than a block times out"] = 'mk.exec.run { "batch" } mk.task.with_timeout(20000, idle)',
  ["waits for a change beside its program"] = 'mk.task.spawn(mk.raft.query, "kv", "get", { key = "k" }, '
    .. '{ changed_from = 0, timeout_ms = 20000 }) mk.exec.run { "batch" }',
} do
  t.it(("stays if it %s [slow]"):format(name), function()
    local _ <close> = start(loop(step .. ' error "planted"'))
    is_broken = { true, true, true }
    t.eq({ count_elections(150000), has_error() }, { 0, false })
  end, LONG)
end

local function listen(port, receive)
  local source = [[local socket <close> = assert(mk.net.connect("feed", %d))
    socket:settimeout(%d)
    repeat local _, err = %s until err and err.code ~= "timeout"
    ]]
  return source:format(port, port * 300, receive or "socket:receive()")
end

for name, receive in pairs {
  ["its timeouts"] = "socket:receive()",
  ["with_timeout has canceled receives"] = "mk.task.with_timeout(20000, socket.receive, socket)",
} do
  t.it(("stays if a socket receives data after %s [slow]"):format(name), function()
    local _ <close> = start(loop(listen(100, receive) .. 'error "closed"'))
    t.eq({ count_elections(1300000), has_error() }, { 0, false })
  end, LONG)
end

t.it("leaves a leader on which its sockets receive only a greeting [slow]", function()
  local _ <close> = start(loop(('for _ = 1, 2 do %s end error "closed"'):format(listen(100))))
  is_broken = { true, true, true }
  t.gt(count_elections(2500000), 0)
end, LONG)

t.it("leaves a leader on which its requests hang beside a healthy listener [slow]", function()
  local listener = ("mk.task.spawn(function() %s end)"):format(listen(10))
  local _ <close> = start(loop(("%s assert(%s or %s or %s)"):format(listener, GET, GET, GET)))
  is_broken = { true, true, true }
  t.gt(count_elections(100000), 0)
end, LONG)

-- If calls fail at once, the leadership moves after 10, 40, 130, 400 and 1210 s.
for _, timeout_ms in ipairs { 8000, 30000, 280000, 900000 } do
  t.it(("causes no more elections with a limit of %d ms [long]"):format(timeout_ms), function()
    local _ <close> = start(loop(RUN:format(timeout_ms)))
    is_broken = { true, true, true }
    local count, elapsed_ms = 0, 0
    for moves, due_ms in ipairs { 40000, 130000, 400000, 1210000, 3640000, 7240000 } do
      count = count + count_elections(due_ms - elapsed_ms)
      elapsed_ms = due_ms
      t.le(count, moves)
    end
    t.ok(has_error())
  end, LONG)
end
