-- mk.net against mock servers. tests/real/network/sockets.py covers what depends on the kernel and
-- on TLS.
local t = require "moonkeeper.test"
local transcript = require "lib.transcript"

t.requires "sim"

local function lines(connection)
  return function()
    return connection:receive()
  end
end

-- Returns a cluster and the list of lines that the server "log:1" has received. "echo:7" echoes,
-- and "silent:2" never answers. "say:9" sends the parts of the first line, in which "|" is the
-- separator, "/" is LF and "<" is CR. It ends the connection after the second line.
local function start(n)
  local c, log = t.cluster { n = n or 1 }, {}
  c:tcp_server("echo:7", function(_, connection)
    for data in
      function()
        return connection:receiveany(1 << 20)
      end
    do
      connection:send(data)
    end
  end)
  c:tcp_server("say:9", function(_, connection)
    for part in connection:receive():gmatch "[^|]+" do
      connection:send((part:gsub("[/<]", { ["/"] = "\n", ["<"] = "\r" })))
    end
    if connection:receive() == "reset" then
      connection:reset()
    end
  end)
  c:tcp_server("silent:2", function(_, connection)
    connection:receive "*a"
  end)
  c:tcp_server("log:1", function(node, connection)
    for line in lines(connection) do
      table.insert(log, line)
    end
    table.insert(log, ("%s ended"):format(node))
  end)
  c:start()
  c:wait_leader()
  return c, log
end

local function check(name, text, prepare)
  t.it(name, function()
    local c <close> = start()
    if prepare then
      prepare(c)
    end
    transcript.check_lua(c:node(1), text)
  end)
end

check(
  "rejects invalid arguments",
  [=[
> mk.net.connect()
raises test:1: address must be a string, got nil
> mk.net.connect "echo"
nil {code=invalid message=invalid address "echo"; expected a host and a port, "host:port" or "unix:/path"}
> mk.net.connect("echo", 65536)
nil {code=invalid message=invalid address "echo:65536"; expected a host and a port, "host:port" or
    "unix:/path"}
> mk.net.connect "::1:7"
nil {code=invalid message=invalid address "::1:7"; expected a host and a port, "host:port" or "unix:/path"}
> mk.net.connect "unix:relative"
nil {code=invalid message=invalid address "unix:relative"; expected a host and a port, "host:port" or
    "unix:/path"}
> mk.net.connect("/etc/passwd", 80)
nil {code=invalid message=invalid address "/etc/passwd:80"; expected a host and a port, "host:port" or
    "unix:/path"}
> mk.net.connect("echo:7", { timeout = 1 })
raises test:1: unknown option 'timeout'; did you mean 'timeout_ms'?
> mk.net.connect("echo:7", { tls = { ca_file = "ca.pem" } })
raises test:1: ca_file must be an absolute path
> mk.net.connect("echo:7", { tls = { key_file = "/key.pem" } })
raises test:1: key_file requires cert_file
> mk.net.connect("echo:7", { tls = { ca_file = "/ca.pem", verify = false } })
raises test:1: ca_file has no effect with verify = false
> mk.net.connect("unix:/run/a", { tls = true })
raises test:1: TLS on a Unix socket requires server_name
> mk.net.tcp { max_bytes = 1 << 30 }
raises test:1: max_bytes must be an integer between 1 and 16 MiB
> mk.net.tcp():settimeout(-1)
raises test:1: timeout must be between 0 and 2147483647 ms, got -1
> mk.net.tcp():settimeout()
raises test:1: timeout must be between 0 and 2147483647 ms, got nil
> mk.net.tcp():send { "a", { true } }
raises test:1: send(data): data must be a string or a list of strings, got boolean
> mk.net.connect("echo:7"):receive "*x"
raises test:1: receive(pattern): expected "*l", "*a" or a number of bytes, got *x
> mk.net.connect("echo:7"):receive(-1)
raises test:1: receive(pattern): expected "*l", "*a" or a number of bytes, got -1
> mk.net.connect("echo:7"):shutdown "both"
raises test:1: shutdown(direction): direction must be "send"
> mk.net.connect("echo:7", { tls = true }):starttls()
raises test:1: the socket already uses TLS
]=]
)

check(
  "reports a missing server and an unconnected socket",
  [=[
> mk.net.connect("[::1]", 5)
nil {code=unreachable message=connection to [::1]:5 failed: the scenario has no such server (c:tcp_server)}
> mk.net.udp():connect "unix:/dev/log"
nil {code=unreachable message=connection to unix:/dev/log failed: the scenario has no such server
    (c:udp_server)}
> mk.net.tcp():send "a"
nil {code=unreachable message=the socket is closed reason=closed}
> select(2, mk.net.tcp():receive()).reason
closed
]=]
)

check(
  "divides the stream regardless of how it arrives",
  [=[
> function say(text, opts) s = mk.net.connect("say:9", opts) s:send { text, "\n" } return s end
> s = say "on|e<|/tw<o/|/thr|ee-|-|-four"
> s:receive(), s:receive "l" == "tw\ro", s:receive(), s:receive(0)
one true "" ""
> s:receive(2), s:receiveuntil "---" ()
th ree
> s:shutdown "send"
true
> s:receive "*a", s:receive "*a"
four ""
> s:send "more"
nil {code=unreachable message=the socket is closed for sending reason=closed}
> s = say "a--b--" read = s:receiveuntil("--", { inclusive = true })
> read(), read()
a-- b--
> say "abc":receiveany(1)
a
]=]
)

check(
  "returns partial data with an error",
  [=[
> function say(text, opts) s = mk.net.connect("say:9", opts) s:send { text, "\n" } return s end
> say("ab|c", { timeout_ms = 50 }):receive(4)
nil {code=timeout message=cannot receive from say:9: timed out} abc
> s:is_connected()
true
> say "ab|c":send "reset\n"
6
> s:receive()
nil {code=unreachable message=connection to say:9 failed: connection reset by peer} abc
> s:is_connected()
false
> say "ab|c":send "\n"
1
> s:receive()
nil {code=unreachable message=the socket is closed by say:9 reason=closed} abc
]=]
)

check(
  "bounds each receive",
  [=[
> function try(text, pattern)
>>   local s = mk.net.connect("say:9", { max_bytes = 4 })
>>   s:send(text .. "\n\n")
>>   local data, err = s:receive(pattern)
>>   return data or err.code, s:is_connected()
>> end
> try "1234/"
1234 true
> try "12345/"
too_large false
> try "12|34|56"
too_large false
> try("1234", "*a")
1234 true
> try("12345", "*a")
too_large false
> try("12345", 4)
1234 true
> try("12345", 5)
too_large false
]=]
)

check(
  "a canceled receive loses nothing",
  [=[
> s = mk.net.connect "echo:7" s:send "one\ntw" mk.task.sleep(10) s:send "o\nth"
> mk.task.with_timeout(50, s.receive, s, 100)
nil {code=timeout message=timed out after 50 ms}
> s:send "ree\n"
4
> s:receive(), s:receive(), s:receive()
one two three
]=]
)

check(
  "nobody receives the reply to the request of a canceled task",
  [=[
> function ask(receive) s = mk.net.connect "echo:7" s:send "unfinished" return receive(s) end
> mk.task.with_timeout(50, ask, function(s) return s:receive() end)
nil {code=timeout message=timed out after 50 ms}
> s:is_connected(), s:receive(5)
false nil {code=unreachable message=the socket is closed reason=closed} ""
> mk.task.with_timeout(50, ask, function(s) return mk.task.with_timeout(500, s.receive, s) end)
nil {code=timeout message=timed out after 50 ms}
> s:is_connected()
false
> function send_in_child() mk.task.with_timeout(500, s.send, s, "unfinished") return s:receive() end
> s = mk.net.connect "echo:7" mk.task.with_timeout(50, send_in_child) return s:is_connected()
false
> function send_and_wait() s:send "ann\n" mk.task.sleep(500) end
> s = mk.net.connect "echo:7" mk.task.with_timeout(50, send_and_wait)
> s:send "bob\n" and select(2, s:receive()).message
the socket is closed, because the next reply may belong to a canceled task
> s = mk.net.connect "echo:7" mk.task.with_timeout(50, send_and_wait) return s:receive()
ann
]=]
)

check(
  "one task may send while another receives, and closing wakes the receiver",
  [=[
> s = mk.net.connect "silent:2" waiter = mk.task.spawn(s.receive, s, "*a") mk.task.sleep(1)
> s:send "sending is independent"
22
> s:close()
true
> waiter:join(5)
nil {code=unreachable message=the socket is closed reason=closed} ""
]=]
)

check(
  "a second receive resets a stream",
  [=[
> s = mk.net.connect "echo:7" waiter = mk.task.spawn(s.receive, s) mk.task.sleep(1)
> s:send "second\n" s:receiveany(10)
raises test:1: another task is already receiving on this socket, so the connection was reset
> waiter:join(5)
nil {code=unreachable message=the socket is closed reason=closed} ""
> s:is_connected()
false
> s:connect "echo:7" s:send "third\n" return s:receive()
third
> s:send "buffered\n" waiter = mk.task.spawn(s.receive, s, 100) mk.task.sleep(10)
> pcall(s.receive, s) waiter:cancel() waiter:wait()
> s:receive()
nil {code=unreachable message=the socket is closed reason=closed} ""
]=]
)

check(
  "other refusals leave a stream open",
  [=[
> s = mk.net.tcp() waiter = mk.task.spawn(s.connect, s, "echo:7") mk.task.sleep(0)
> s:receive()
raises test:1: another task is already connecting on this socket
> waiter:join() waiter = mk.task.spawn(s.receive, s) mk.task.sleep(1)
> s:starttls()
raises test:1: another task is already receiving on this socket
> s:send "first\n" return waiter:join()
first
]=]
)

check(
  "a socket belongs to the task that created it",
  [=[
> s = mk.task.spawn(mk.net.connect, "echo:7"):join()
> s:is_connected()
false
> s:connect "echo:7"
nil {code=canceled message=the task that created the socket has finished}
> s = mk.net.tcp() mk.task.spawn(s.connect, s, "echo:7"):join()
> s:is_connected()
true
> do local t <close> = s end
> s:is_connected()
false
> mk.task.with_timeout(0.5, s.connect, s, "echo:7")
nil {code=timeout message=timed out after 0.5 ms}
> s:is_connected()
false
]=]
)

check(
  "an app has a limited number of sockets",
  [=[
> for _ = 1, 255 do assert(mk.net.connect "silent:2") end s = mk.net.connect "silent:2"
> mk.net.connect "silent:2"
nil {code=busy message=this app already has 256 open sockets; close those that it no longer needs}
> s:connect "echo:7"
true
]=]
)

check(
  "TLS does not start after unread data",
  [=[
> s = mk.net.connect "echo:7" s:send("go\n" .. ("injected"):rep(5000))
> s:receive(), s:starttls()
go nil {code=io message=echo:7 sent unexpected data before the TLS handshake}
> s:is_connected()
false
]=]
)

check(
  "datagrams keep their boundaries",
  [=[
> s = mk.net.udp { timeout_ms = 50 }
> s:connect("dns", 53), s:send { "q", 1 }
true 2
> s:receive(), s:receive(), select(2, s:receive())
q1? "" {code=timeout message=cannot receive from dns:53: timed out}
> s:send "long"
4
> s:receive(3)
nil {code=too_large message=the datagram has 5 bytes instead of at most 3}
> s:send(("x"):rep(70000))
nil {code=too_large message=cannot send to dns:53: message too long}
]=],
  function(c)
    c:udp_server("dns:53", function(_, query)
      return query .. "?", ""
    end)
  end
)

t.it("a server that never stops sending does not starve the app [slow]", function()
  local c <close> = start()
  c:tcp_server("flood:19", function(_, connection)
    while connection:send(("line\n"):rep(10000)) do
    end
  end)
  t.eq(
    c:node(1):eval [[
    local socket, ticks = mk.net.connect "flood:19", 0
    mk.timer.every(1, function() ticks = ticks + 1 end)
    for _ = 1, 30000 do assert(socket:receive() == "line") end
    return ticks > 0 and select(2, socket:receive "*a").code]],
    "too_large"
  )
end)

t.it("work on buffered lines does not exhaust the CPU budget [slow]", function()
  local c <close> = start()
  t.ok(c:node(1):eval [[
    local socket = mk.net.connect "echo:7"
    socket:send(("\n"):rep(2000))
    for _ = 1, 2000 do
      assert(socket:receive())
      for _ = 1, 20000 do end
    end
    return true]])
end)

t.it("a crash resets the connections of a node", function()
  local c <close>, log = start()
  t.ok(c:node(1):eval [[return mk.net.connect "log:1":send "hello\n"]])
  c:run_for(10)
  c:crash(1)
  c:run_for(10)
  t.eq(log, { "hello", "n1 ended" })
end)

t.describe("under a lease", function()
  -- The deferred function outlives the lease, and tries both its own socket and one of the app.
  local WORK = [[
    local shared = mk.net.connect "log:1"
    local function work()
      own = mk.net.connect "log:1"
      mk.task.defer(function()
        own:send "stopping\n"
        mk.task.sleep(3000)
        was_open = own:is_connected()
        errors = { select(2, own:send "late\n").code, select(2, shared:send "late\n").code }
      end)
      mk.task.sleep(1e6)
    end ]]

  t.it("nothing is sent after a lock has expired", function()
    local c <close>, log = start(3)
    local node = c:node(c:leader().id % 3 + 1)
    node:eval(WORK .. "mk.task.spawn(mk.lock.with, 'job', { ttl_ms = 1000 }, work)")
    c:run_for(500)
    c:isolate(node.id)
    c:run_for(1000)
    t.eq(log, { tostring(node) .. " ended" })
    c:run_for(4000)
    t.eq({ node:eval "return was_open, errors" }, { false, { "fenced", "fenced" } })
    t.eq(#log, 2)
  end)

  t.it("the work can say goodbye during a planned stop", function()
    local c <close>, log = start()
    c:node(1):eval(WORK .. "holder = mk.task.spawn(mk.lock.with, 'job', { ttl_ms = 1000 }, work)")
    c:run_for(500)
    c:node(1):eval "holder:cancel()"
    c:run_for(100)
    t.eq(log, { "stopping" })
  end)

  t.it("an inner lock does not outlast the outer one", function()
    local c <close>, log = start(3)
    local node = c:node(c:leader().id % 3 + 1)
    node:eval(WORK .. [[
      mk.task.spawn(mk.lock.with, "outer", { ttl_ms = 1000 }, function()
        mk.lock.with("inner", { ttl_ms = 60000 }, work)
      end)]])
    c:run_for(500)
    c:isolate(node.id)
    c:run_for(1000)
    t.eq(log, { tostring(node) .. " ended" })
  end)

  t.it("another task cannot use the socket of a former leader", function()
    local c <close>, log = start(3)
    local leader = c:leader()
    leader:eval [[
      mk.while_leader("work", function()
        own = mk.net.connect "log:1"
        mk.task.sleep(1e6)
      end)
      mk.timer.every(1, function() if own then own:send(mk.time.now_ms() .. "\n") end end)]]
    c:run_for(100)
    c:isolate(leader.id)
    local others = { leader.id % 3 + 1, (leader.id + 1) % 3 + 1 }
    c:wait_leader(nil, { among = others })
    t.ok(#log > 50)
    t.eq(log[#log], tostring(leader) .. " ended")
  end)
end)

t.describe("aimed faults", function()
  local ASK = [[
    local socket, err = mk.net.connect("upper:1", { timeout_ms = 100 })
    if not socket then return err.code end
    socket:send "request\n"
    local reply, failure, partial = socket:receive()
    socket:close()
    return reply or failure.code .. " " .. partial]]

  for _, case in ipairs {
    { "lose_request", "connect", "timeout", 0 },
    { "lose_reply", "connect", "timeout", 0 },
    { "reset", "connect", "unreachable", 0 },
    { "lose_request", "send", "timeout ", 0 },
    { "lose_reply", "send", "timeout ", 1 },
    { "reset", "send", "unreachable ", 1 },
    { "partial_reply", "send", "unreachable REQU", 1 },
  } do
    local fault, call, result, served = table.unpack(case)
    t.it(("%s at %s"):format(fault, call), function()
      local c <close>, count = start(), 0
      c:tcp_server("upper:1", function(_, connection)
        for line in lines(connection) do
          count = count + 1
          connection:send(line:upper() .. "\n")
        end
      end)
      c:inject { fault = fault, kind = "socket", call = call }
      t.eq({ c:node(1):eval(ASK), count }, { result, served })
      t.eq(c:node(1):eval(ASK), "REQUEST")
    end)
  end

  for fault, expected in pairs { crash = { "n1 ended" }, pause = { "late" } } do
    t.it(("a %s before a send"):format(fault), function()
      local c <close>, log = start()
      c:inject {
        fault = fault,
        call = "send",
        subject = "^log:1 late$",
        point = "before",
        for_ms = 500,
      }
      c:node(1):eval [[task = mk.task.spawn(function()
        mk.net.connect "log:1":send "late\n"
        mk.task.sleep(1e6)
      end)]]
      c:run_for(400)
      t.ok(log[1] ~= "late")
      c:run_for(200)
      t.eq(log, expected)
    end)
  end
end)
