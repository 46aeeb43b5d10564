-- A request for a lock whose holder is waiting for that request raises an error instead of waiting
-- forever.
local app = require "lib.source_app"
local t = require "moonkeeper.test"

t.requires "sim"

local OUTER = {
  ["lock.with"] = "assert(mk.lock.with('l', function() body() return true end))",
  ["lock.acquire"] = "local lock <close> = assert(mk.lock.acquire 'l') body()",
}

-- Returns the notes of a task that calls body() under the lock "l", and then checks that the lock
-- is free.
local function run(outer, body)
  local c <close> = app.start(([[
    local function inner() local _ <close> = assert(mk.lock.acquire "l") note "acquired" end
    local function outer(body) %s end
    mk.task.spawn(function()
      local _, err = pcall(outer, function() %s end)
      if err then note(err) end
    end)]]):format(outer, body))
  c:run_for(2000)
  t.eq(t.ok(c:query("kv", "list", { prefix = "lock/" })).items, {})
  return app.list_notes(c)
end

local DEADLOCK = "cannot acquire the lock l at app:1: the request at app:2 holds it"

for outer_name, outer in pairs(OUTER) do
  for name, body in pairs {
    ["the same task"] = "inner()",
    ["a scope [slow]"] = "mk.task.scope(inner)",
    ["map [slow]"] = "mk.task.map({ 1 }, 1, inner)",
    ["another lock [slow]"] = "mk.lock.with('other', inner)",
    ["a joined task [slow]"] = "error(select(2, mk.task.spawn(inner):join()), 0)",
  } do
    t.it(("under %s, a request fails in %s"):format(outer_name, name), function()
      t.match(run(outer, body)[1], DEADLOCK)
    end)
  end

  for name, body in pairs {
    timeout_ms = "note(select(2, mk.lock.acquire('l', { timeout_ms = 700 })).code)",
    with_timeout = "note(select(2, mk.task.with_timeout(700, inner)).code)",
  } do
    t.it(("under %s, a request with %s waits [slow]"):format(outer_name, name), function()
      t.eq(run(outer, body), { "timeout" })
    end)
  end
end

for name, start in pairs { task = "mk.task.spawn(inner)", timer = "mk.timer.after(0, inner)" } do
  local body = start .. " mk.task.sleep(700) note 'returning'"

  t.it(("a %s fails once lock.with waits for it [slow]"):format(name), function()
    local notes = run(OUTER["lock.with"], body)
    t.eq(notes[1], "returning")
    t.match(notes[2], DEADLOCK)
  end)

  t.it(("a %s can wait for an acquired lock [slow]"):format(name), function()
    t.eq(run(OUTER["lock.acquire"], body), { "returning", "acquired" })
  end)
end

t.it("the calls of a map take turns [slow]", function()
  t.eq(run("body()", "mk.task.map({ 1, 2, 3 }, 2, inner)"), { "acquired", "acquired", "acquired" })
end)

t.it("a task can wait for a lock that it has sent to another one [slow]", function()
  local body = [[
    local locks = mk.task.channel()
    mk.task.spawn(function() mk.task.sleep(700) locks:recv():release() end)
    locks:send(assert(mk.lock.acquire "l"))
    inner()]]
  t.eq(run("body()", body), { "acquired" })
end)

t.it("a child can wait for a lock that its parent has left to another child [slow]", function()
  local body = [[
    local lock = assert(mk.lock.acquire "l")
    mk.task.spawn(function() mk.task.sleep(700) lock:release() end)
    mk.task.spawn(inner)]]
  t.eq(run("body()", body), { "acquired" })
end)

t.it("the error names the function of a lock.with that ends its caller [slow]", function()
  local notes = run(OUTER["lock.with"], "return mk.lock.with('l',\nfunction() end)")
  t.match(notes[1], "at app:5: the request at app:2")
end)
