-- Public functions that the bundled scripts need, in the cases that those scripts do not reach.
local t = require "moonkeeper.test"

t.requires "sim"

local function check(name, source, expected)
  t.it(name, function()
    local c <close> = t.cluster { n = 3 }
    c:start()
    t.eq(t.ok(c:wait_leader():eval(source)), expected)
  end)
end

check(
  "a daemon outlives its creator and waits for its children",
  [[
  local daemon, is_finished
  mk.task.scope(function()
    daemon = mk.task.spawn_daemon(mk.task.spawn, function() mk.task.sleep(100) is_finished = true end)
  end)
  local was_done = daemon:is_done()
  daemon:wait()
  return { was_done, is_finished }]],
  { false, true }
)

check(
  "mk.kv.follow delivers the listing and then the changes",
  [[
  local seen = {}
  mk.kv.set("p/a", 1)
  mk.task.with_timeout(500, mk.kv.follow, "p/", function(name, value)
    table.insert(seen, ("%s=%s"):format(name, value))
    if not name then mk.kv.delete "p/a" end
  end)
  return seen]],
  { "a=1", "nil=nil", "a=nil" }
)

check(
  "every member reports its status",
  [[
  mk.task.sleep(500)
  return mk.task.map({ "n1", "n2", "n3" }, 1, function(id)
    return assert(mk.unstable.cluster.status(id)).id
  end)]],
  { "n1", "n2", "n3" }
)

check(
  "a singleton shows its holder, the phases of its lease, and its failure",
  [[
  local singleton = mk.singleton("s", function() mk.task.event():wait() end)
  mk.task.sleep(3000)
  local held, before = singleton:held(), mk.unstable.singleton.state(singleton)
  local phases = mk.unstable.lease.phase(held.lease)
  singleton:fail "broken"
  phases = phases .. " " .. mk.unstable.lease.phase(held.lease)
  mk.task.sleep(200)
  local after = mk.unstable.singleton.state(singleton)
  return { phases, mk.unstable.lease.phase(held.lease),
    before.key == held.key and before.holder == mk.info().id,
    before.is_avoided or before.is_backing_off, after.is_avoided and after.is_backing_off }]],
  { "active stopping", "released", true, false, true }
)
