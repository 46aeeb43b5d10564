-- Shows a mock TCP server. Run `moonkeeper test .` in this directory.
local t = require "moonkeeper.test"

t.it("a script talks to a line-based server", function()
  local c <close> = t.cluster { n = 1 }
  c:tcp_server("echo.example:7", function(node, connection)
    connection:send(("%s said %s\n"):format(node, connection:receive()))
  end)
  c:start()
  t.eq(
    c:node(1):eval [[
    local socket = assert(mk.net.connect "echo.example:7")
    socket:send "hello\n"
    return (socket:receive())]],
    "n1 said hello"
  )
end, { modes = { "sim" } })
