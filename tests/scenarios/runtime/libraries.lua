-- The substitutes for third-party modules. tests/interop/libraries.py runs real clients on them.
local t = require "moonkeeper.test"
local transcript = require "lib.transcript"

t.requires "sim"

local function check(name, text)
  t.it(name, function()
    local c <close> = t.cluster { n = 1 }
    c:tcp_server("echo:7", function(_, connection)
      for data in
        function()
          return connection:receiveany(100)
        end
      do
        if data == "reset" then
          return connection:reset()
        end
        connection:send(data)
      end
    end)
    c:udp_server("echo:8", function(_, data)
      return data
    end)
    c:tcp_server("down:1", print):stop()
    c:start()
    transcript.check_lua(c:wait_leader(), text)
  end)
end

check(
  "LuaSocket has its own units, results and errors",
  [=[
> socket = require "socket"; s = socket.connect("echo", "7")
> s:send("abcdef\r\ngh", 2), s:receive(3, ">"), s:receive()
10 >bc def
> s:settimeout(2); start = socket.gettime()
> s:receive(5, ">")
nil timeout >gh
> math.floor(socket.gettime() - start + 0.5)
2
> s:send "reset", s:receive()
5 nil closed ""
> s:settimeout(0), s:connect("echo", 7), s:receive()
1 1 nil timeout ""
> s:shutdown(), s:send "a"
1 nil closed 0
> socket.protect(function() socket.try(socket.connect("down", 1)) end)()
nil connection refused
> s = require "ssl".wrap(socket.connect("echo", 7), { mode = "client" })
> s:send "early", s:dohandshake(), s:getpeercertificate(), s:send "a"
nil true nil 1
> require "ssl".wrap(s, {}):receive()
nil closed ""
> s:connect("echo", 7), s:send "a"
1 1
> mk.task.spawn(s.connect, s, "echo", 7):join(), s:send "a"
1 1
> s = mk.task.spawn(socket.connect, "echo", 7):join()
> s:connect("echo", 7), s:send "a"
1 1
> s = socket.udp()
> s:sendto("a", "echo", 8), s:receive()
1 a
> socket.bind("*", 1)
raises test:1: socket.bind is not supported by moonkeeper
> require "socket.url".parse "redis://u:p@[::1]:1/0?a#b"
{authority=u:p@[::1]:1 fragment=b host=::1 password=p path=/0 port=1 query=a scheme=redis user=u userinfo=u:p}
> require "mime".unb64 "YW Jj", require "mime".b64("ab", "cd")
abc YWJj d
]=]
)

check(
  "OpenResty has its own units, results and errors",
  [=[
> ngx = require "ngx"; s = ngx.socket.tcp(); s:settimeouts(9000, 9000, 2000); start = ngx.now()
> s:connect("echo", 7, { pool = "p" }), s:sslhandshake(), s:send { "a", { 1, "--b" } }, s:receiveuntil "--"()
1 true 5 a1
> s:receive()
nil timeout b
> math.floor(ngx.now() - start + 0.5), s:getreusedtimes(), s:setkeepalive(), s:send "a"
2 0 1 nil closed nil
> ngx.md5 "abc", ngx.encode_base64("a", true), ngx.quote_sql_str "'\0\\", ngx.unescape_uri "a+%41%"
900150983cd24fb0d6963f7d28e17f72 YQ '\'\0\\' a A%
> bit = require "bit"
> bit.bor(1, 2, 2 ^ 31), bit.rshift(-1, 28), bit.arshift(-256, 36), bit.tohex(bit.ror(0xab, 4)), bit.bswap(1)
-2147483645 15 -16 b000000a 16777216
]=]
)

check(
  "cjson follows its own rules for numbers and tables",
  [=[
> cjson, safe = require "cjson", require "cjson.safe"
> cjson.encode { 1.0, nil, {}, cjson.empty_array, { [0] = cjson.null }, cjson.decode "[[],{},0.5]" }
[1,null,{},[],{"0":null},[[],{},0.5]]
> cjson.decode '{"a":1,"a":2}'
{a=2}
> safe.encode_empty_table_as_object(false); return safe.encode {} .. cjson.encode {}
[]{}
> pcall(cjson.decode, "{"), safe.decode "{", safe.encode { [99] = 1 }
false nil nil test:1: cannot encode an excessively sparse array
]=]
)

check(
  "the digest modules agree with mk.crypto",
  [=[
> require "openssl.hmac".new("k", "SHA256"):update "a":final "b" == mk.crypto.hmac("sha256", "k", "ab")
true
> d = require "resty.sha256":new(); d:update "a"; d:reset(); return d:final() == mk.crypto.hash("sha256", "")
true
> require "openssl.kdf".derive { type = "PBKDF2", md = "md5", pass = "p", salt = "s", iter = 2, outlen = 9 }
>> == mk.crypto.pbkdf2("md5", "p", "s", 2, 9)
true
]=]
)

check(
  "a script cannot replace the finalizer of a buffer",
  [=[
> buffer = select(2, require "moonkeeper.core".json.converter("\1"))
> getmetatable(buffer), buffer.__index
false nil
]=]
)
