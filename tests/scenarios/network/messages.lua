-- Calls and messages between scripts on different nodes, and presence events.
local t = require "moonkeeper.test"

local function cluster(mode, o)
  o = o or {}
  o.mode, o.scripts = mode, { "tests/scenarios/scripts/messenger.lua" }
  return t.cluster(o)
end

-- Runs mk.cluster.call on a node. Returns the value and a table {value, code, message}.
local function call(node, ...)
  local found = t.ok(node:eval(
    [[
    local value, err = mk.cluster.call(...)
    return { value = value, code = err and err.code, message = err and err.message }
  ]],
    ...
  ))
  return found.value, found
end

local function seen(c, id)
  return call(c:node(id), "n" .. id, "seen")
end

t.describe("calls between scripts", function()
  t.it("return either the handler's result or an error", function(mode)
    local c <close> = cluster(mode)
    c:allow_errors()
    c:start()
    c:wait_leader()
    c:run_for(500)
    for to = 1, 3 do
      local value = call(c:node(1), "n" .. to, "echo", { a = 1 })
      t.eq(value, { payload = { a = 1 }, from = "n1", by = "n" .. to })
    end
    local function check_error(code, pattern, ...)
      local value, err = call(c:node(1), ...)
      t.eq(value, nil)
      t.eq(err.code, code)
      t.match(err.message, pattern)
    end
    for to = 1, 2 do
      check_error("rejected", "injected failure", "n" .. to, "fail")
      check_error("rejected", "version", "n" .. to, "refuse")
      check_error("not_found", "target node has no handler for this topic", "n" .. to, "nothing")
      check_error("timeout", "", "n" .. to, "slow", 60000, 1000)
      check_error("too_large", "", "n" .. to, "echo", ("x"):rep(300000))
      check_error("too_large", "", "n" .. to, "large", 300000)
      t.eq(#(call(c:node(1), "n" .. to, "large", 200000)), 200000)
    end
    check_error("not_found", "n9 is not a member", "n9", "echo")
    c:run_until(function()
      return seen(c, 1).slow_left + seen(c, 2).slow_left == 2
    end, 1000, "handlers are canceled when the caller times out")
  end, { seeds = 5, modes = { "sim", "real" } })

  t.it("complete when the handler returns, while its child tasks continue", function(mode)
    local c <close> = cluster(mode)
    c:start()
    c:wait_leader()
    c:run_for(500) -- Let all nodes connect.
    t.eq(call(c:node(1), "n2", "later"), "accepted")
    c:run_until(function()
      return seen(c, 2).messages[1]
    end, 5000)
  end, { modes = { "sim", "real" } })

  t.it("fail when the target node is down or isolated", function(mode)
    local c <close> = cluster(mode)
    c:start()
    c:wait_leader()
    c:run_for(500)
    c:crash(3)
    c:run_for(500)
    local _, err = call(c:node(1), "n3", "echo", 1, 1000)
    t.eq(err.code, "unreachable")
    c:isolate(2)
    _, err = call(c:node(1), "n2", "echo", 1, 1000)
    t.ok(err.code == "timeout" or err.code == "unreachable")
    t.eq(call(c:node(1), "n1", "echo", 1).payload, 1, "a local call still succeeds")
  end, { seeds = 10, modes = { "sim", "real" } })

  t.it("are served concurrently up to a limit", function(mode)
    local c <close> = cluster(mode)
    c:start()
    c:wait_leader()
    c:run_for(500)
    local counts = t.ok(c:node(1):eval [[
      local calls, counts = {}, {}
      for i = 1, 2000 do calls[i] = i end
      mk.task.map(calls, 2000, function()
        local value, err = mk.cluster.call("n2", "slow", 200, 30000)
        local what = value or err.code
        counts[what] = (counts[what] or 0) + 1
      end)
      return counts
    ]])
    t.ge(counts.done, 500)
    t.eq(counts.done + counts.busy, 2000)
    t.eq(call(c:node(1), "n2", "echo", 1).payload, 1)
  end, { modes = { "sim", "real" } })

  t.it("either succeed or time out on a lossy network", function(mode)
    local c <close> = cluster(mode, { loss = 0.3 })
    c:start()
    c:wait_leader(10000)
    c:run_for(500)
    local counts = t.ok(c:node(1):eval [[
      local counts = {}
      for i = 1, 50 do
        local value, err = mk.cluster.call("n2", "echo", i, 100)
        local what = value and "answered" or err.code
        counts[what] = (counts[what] or 0) + 1
        if value then assert(value.payload == i) end
      end
      return counts
    ]])
    t.gt(counts.answered, 5)
    t.gt(counts.timeout, 5)
    t.eq(counts.answered + counts.timeout, 50)
  end, { seeds = 3, modes = { "sim" } })
end)

t.describe("calls between scripts", function()
  t.it("do not trigger elections when sent in bulk [slow]", function(mode)
    local c <close> = cluster(mode)
    c:start()
    local leader = c:wait_leader()
    c:run_for(500)
    local mark = c:now_ms()
    for id = 1, 3 do
      t.ok(c:node(id):eval [[
        local text = ("x"):rep(200000)
        for i = 1, 60 do
          for _, m in ipairs(mk.cluster.members()) do mk.task.spawn(mk.cluster.call, m.id, "bulk", text) end
          mk.task.checkpoint()
        end
        return true
      ]])
    end
    c:run_for(2000)
    t.eq(#c:events { name = "leader_elected", since_ms = mark }, 0)
    t.eq(c:leader(), leader)
  end, { modes = { "sim", "real" }, timeout_ms = 60000 })
end)

t.describe("handlers and configurations", function()
  t.it("are replaced by a successful reload and kept after a failed reload", function(mode)
    local scripts = { { script = "tests/scenarios/scripts/responder.lua", name = "app" } }
    local c <close> =
      t.cluster { mode = mode, n = 1, scripts = scripts, config = { version = 1, same = true } }
    c:start()
    local node = c:wait_leader()
    c:run_for(200)
    t.eq(call(node, "n1", "version"), 1)
    t.ok(c:reload(1, { scripts = scripts, config = { version = 2, same = true, more = 1 } }))
    t.eq(call(node, "n1", "version"), 2)
    t.eq(
      c:events { name = "responder.changed" }[1].payload,
      { app = "app", keys = { "version", "more" } }
    )
    c:reload(1, { scripts = scripts, config = { version = 3, broken = true } })
    t.eq(call(node, "n1", "version"), 2, "the old generation keeps running")
    t.eq(#c:events { name = "responder.changed" }, 1)
  end, { modes = { "sim" } })
end)

-- Returns a map from member ID to the online state most recently reported on a node.
local function presence_view(c, node)
  local view = {}
  for _, name in ipairs { "node_online", "node_offline" } do
    for _, ev in ipairs(c:events { name = name, node = node }) do
      if not view[ev.id] or ev.time_ms >= view[ev.id].time_ms then
        view[ev.id] = { online = name == "node_online", time_ms = ev.time_ms }
      end
    end
  end
  for id, latest in pairs(view) do
    view[id] = latest.online
  end
  return view
end

local function views_match(c, view, nodes)
  return function()
    for _, id in ipairs(nodes or { 1, 2, 3 }) do
      if not pcall(t.eq, presence_view(c, id), view) then
        return false
      end
    end
    return true
  end
end

local function all_but(id)
  return { n1 = id ~= 1, n2 = id ~= 2, n3 = id ~= 3 }
end

local ALL = { n1 = true, n2 = true, n3 = true }

t.describe("presence", function()
  t.it("is reported on all nodes when a follower or leader stops and returns [slow]", function(mode)
    local c <close> = cluster(mode)
    c:start()
    c:run_until(views_match(c, ALL), 5000, "all nodes are online")
    for _ = 1, 2 do
      local leader = c:wait_leader()
      local id = leader.id % 3 + 1
      local rest = { leader.id, id % 3 + 1 }
      c:stop(id)
      c:run_until(views_match(c, all_but(id), rest), 5000, "a follower is offline")
      c:restart(id)
      c:run_until(views_match(c, ALL), 10000, "the follower is online again")
      id = c:wait_leader().id
      c:crash(id)
      rest = { id % 3 + 1, (id + 1) % 3 + 1 }
      c:run_until(views_match(c, all_but(id), rest), 10000, "the leader is offline")
      c:restart(id)
      c:run_until(views_match(c, ALL), 10000, "the old leader is online again")
    end
    local members = t.ok(c:wait_leader():eval "return mk.cluster.members()")
    for _, m in ipairs(members) do
      t.eq(m.online, true)
    end
  end, { seeds = 4, modes = { "sim", "real" }, timeout_ms = 60000 })

  t.it("events are not emitted for a leadership transfer", function(mode)
    local c <close> = cluster(mode)
    c:start()
    c:run_until(views_match(c, ALL), 5000, "all nodes are online")
    c:run_for(100)
    local mark = c:now_ms()
    for _ = 1, 5 do
      t.ok(c:transfer(c:wait_leader().id % 3 + 1))
      c:run_for(1000)
    end
    t.eq(#c:events { name = "node_online", since_ms = mark }, 0)
    t.eq(#c:events { name = "node_offline", since_ms = mark }, 0)
  end, { seeds = 5, modes = { "sim" } })

  t.it("events for a flapping link are damped", function(mode)
    local c <close> = cluster(mode)
    c:start()
    local leader = c:wait_leader()
    c:run_until(views_match(c, ALL), 5000, "all nodes are online")
    local id = leader.id % 3 + 1
    local mark = c:now_ms()
    for _ = 1, 30 do
      c:cut(id, leader.id)
      c:run_for(600)
      c:mend(id, leader.id)
      c:run_for(700)
    end
    t.le(#c:events { name = "node_offline", node = leader.id, since_ms = mark }, 8)
    c:run_until(views_match(c, ALL), 60000, "all nodes are eventually online")
  end, { seeds = 5, modes = { "sim" }, timeout_ms = 200000 })

  t.it("of every node is reported to a hook that is registered with replay = true", function(mode)
    local c <close> = cluster(mode)
    c:start()
    c:run_until(views_match(c, ALL), 5000, "all nodes are online")
    local leader = c:wait_leader()
    local id = leader.id % 3 + 1
    c:crash(id)
    c:run_until(function()
      return presence_view(c, leader.id)["n" .. id] == false
    end, 5000, "offline event")
    local names = t.ok(leader:eval [[
      local names = { online = {}, offline = {} }
      for kind, list in pairs(names) do
        mk.on("node_" .. kind, function(ev) list[#list + 1] = ev.id end, { replay = true })
      end
      mk.task.sleep(50)
      table.sort(names.online)
      return names
    ]])
    t.eq(names.offline, { "n" .. id })
    t.eq(#names.online, 2)
  end, { seeds = 3, modes = { "sim" } })
end)

t.describe("a quorum", function()
  t.it(
    "is reported as lost when the leader is isolated and as regained when it rejoins [slow]",
    function(mode)
      local c <close> = cluster(mode)
      c:start()
      local leader = c:wait_leader()
      c:isolate(leader.id)
      c:run_until(function()
        return #c:events { name = "quorum_lost", node = leader.id } == 1
      end, 5000)
      c:heal()
      c:run_until(function()
        return #c:events { name = "quorum_regained", node = leader.id } == 1
      end, 5000)
      local back = c:events { name = "quorum_regained", node = leader.id }[1]
      t.eq(back.needed, 2)
      t.ge(back.reachable, 2)
    end,
    { seeds = 5, modes = { "sim" } }
  )
end)
