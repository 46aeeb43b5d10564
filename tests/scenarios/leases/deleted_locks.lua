-- An operator deletes the key of a lock.
local app = require "lib.source_app"
local t = require "moonkeeper.test"

t.requires "sim"

local HOLDERS = {
  ["lock.with"] = "note(select(2, mk.lock.with('l', { ttl_ms = 3600000 }, work)).code)",
  ["lock.acquire"] = [[
    local lock <close> = assert(mk.lock.acquire("l", { ttl_ms = 3600000 }))
    work()
    note(lock:is_valid() or "fenced")]],
}

local function start(holder, n)
  local source = "local function work() mk.exec.run { 'work' } end mk.task.spawn(function() %s end)"
  return app.start(source:format(holder), { work = {} }, n)
end

local function delete_ticket(c, position)
  local key = t.ok(c:query("kv", "list", { prefix = "lock/l/" })).items[position].key
  t.ok(c:propose("kv", "delete", { key = key }))
end

for name, holder in pairs(HOLDERS) do
  for _, held_ms in ipairs { 0, 40000 } do
    local speed = held_ms > 0 and " [slow]" or ""
    t.it(("the holder of %s stops after %d ms%s"):format(name, held_ms, speed), function()
      local c <close> = start(holder)
      c:run_for(held_ms)
      delete_ticket(c, 1)
      c:run_for(1000)
      t.eq(app.list_notes(c), { "fenced" })
      t.ok(c:programs("work")[1].ended_ms)
    end)
  end
end

t.it("a waiter whose key was deleted does not become a holder [slow]", function()
  local c <close> = start(HOLDERS["lock.with"], 2)
  delete_ticket(c, 2)
  delete_ticket(c, 1)
  c:run_for(2000)
  t.eq({ #c:programs "work", app.list_notes(c) }, { 1, { "fenced", "fenced" } })
end)

t.it("a holder ignores failed reads and a rewritten key, and makes no writes [slow]", function()
  local c <close> = start(HOLDERS["lock.with"], 3)
  local ticket = t.ok(c:query("kv", "list", { prefix = "lock/l/" })).items[1]
  t.ok(c:propose("kv", "set", { key = ticket.key, value = "other", keep_lease = true }))
  c:isolate(c:programs("work")[1].node)
  c:run_for(40000)
  c:heal()
  c:run_for(5000)
  local index = c:wait_leader():status().last_index
  c:run_for(40000)
  t.eq({ #c:programs "work", app.list_notes(c) }, { 1, {} })
  t.le(c:wait_leader():status().last_index - index, 5, "only the clock has entries")
end, { timeout_ms = 200000 })
