-- Wherever the test API takes the number of a node, it also takes the node or its name.
local t = require "moonkeeper.test"

t.requires "sim"

local function by_object(c, id)
  return c:node(id)
end

local function by_name(_, id)
  return "n" .. id
end

for _, form in ipairs { { "objects", by_object }, { "names", by_name } } do
  local function open()
    local c = t.cluster {}
    return c, form[2](c, 1), form[2](c, 2), form[2](c, 3)
  end

  t.it("processes are selected by " .. form[1], function()
    local c <close>, n1, n2 = open()
    t.ok(c:start(n1))
    t.eq({ c:node(n1):alive(), c:node(n2):alive() }, { true, false })
    c:crash(n1)
    t.eq(c:node(1):alive(), false)
    c:start()
    t.eq(c:inject({ fault = "pause", target = n2, for_ms = 10 }):wait().id, 2)
  end)

  t.it("links are selected by " .. form[1], function()
    local c <close>, n1, n2, n3 = open()
    c:cut(n1, n2)
    t.eq({ c:is_connected(1, 2), c:is_connected(n1, n2) }, { false, false })
    c:heal()
    c:isolate(n3)
    t.eq({ c:is_isolated(3), c:is_connected(n3, 3) }, { true, true })
    c:heal()
    c:partition({ n1, n2 }, { 1, n3 })
    t.eq(
      { c:is_connected(1, 2), c:is_connected(1, 3), c:is_connected(2, 3) },
      { true, true, false }
    )
    t.error_matches(function()
      c:partition(n1, n2)
    end, "expected a list of nodes")
    c:heal()
    c:drop(n1, nil, 1)
    c:delay(nil, n1, 5)
    c:start()
    t.ne(c:wait_leader(nil, { among = { n2, n3 } }).id, 1)
  end)

  t.it("options select nodes by " .. form[1], function()
    local c <close>, n1, n2 = open()
    local blocked = { n1 }
    c:http_server("http://a.example/", { blocked_nodes = blocked })
    t.ok(blocked[1] == n1, "the list has changed")
    c:program("job", { run_ms = 1, code = 0 })
    c:program("job", { run_ms = 1, code = 7, node = n2 })
    c:start()
    c:wait_leader()
    t.eq(c:node(1):eval [[return mk.http.get "http://a.example/" ~= nil]], false)
    t.eq(c:node(2):eval [[return mk.http.get "http://a.example/" ~= nil]], true)
    t.eq(c:node(2):eval [[return mk.exec.run({ "job" }).code]], 7)
    t.eq(c:events { node = n2 }, c:events { node = 2 })
    t.eq(c:rpcs { node = n2 }, (c:rpcs { node = 2 }))
  end)
end

t.it("an unknown name is refused", function()
  local c <close> = t.cluster {}
  for _, name in ipairs { "n4", "n01", "1", "leader" } do
    t.has_error(function()
      c:crash(name)
    end, ("unknown node %s; expected 1 to 3"):format(name))
  end
end)
