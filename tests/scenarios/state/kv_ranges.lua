-- Consistent range reads, reads at older revisions, and compaction.
local t = require "moonkeeper.test"

local SIM = { modes = { "sim" } }

local HELPERS = [[
  local cursor = require "moonkeeper.util.cursor"
  local function key_of(i) return ("k/%05d"):format(i) end
  -- Sets the keys 1 to count, which must be a multiple of 100. Returns the last revision.
  local function fill(count, value)
    local results
    for first = 1, count, 100 do
      local ops = {}
      for i = 1, 100 do ops[i] = { op = "set", key = key_of(first + i - 1), value = value } end
      results = assert(mk.kv.txn(ops)).results
    end
    return results[1].index
  end
  local function code_of(_, err) return type(err) == "table" and err.code or "ok" end
]]

local function eval(source, limits)
  local c <close> = t.cluster { n = 1, limits = limits }
  c:start()
  return t.ok(c:wait_leader():eval(HELPERS .. source))
end

t.describe("mk.kv.list", function()
  t.it("applies the limits of the decoder to each value, not to a page", function()
    t.eq(
      eval [[
      local colliding = {}
      for i = 1, 900 do colliding[(i << 32) * 1023] = { value = { i } } end
      for i = 1, 8 do assert(mk.kv.set(key_of(i), colliding)) end
      local items = assert(mk.kv.list "k/")
      return { #items, items[8].value[(5 << 32) * 1023] }
    ]],
      { 8, { value = { 5 } } }
    )
  end, SIM)

  t.it("returns a snapshot while keys change [slow]", function()
    t.eq(
      eval [[
      fill(5000, 0)
      local writer = mk.task.spawn(function()
        for i = 1, math.huge do
          mk.kv.txn { { op = "set", key = key_of(1), value = i },
            { op = "set", key = key_of(5000), value = i } }
        end
      end)
      local items
      repeat
        items = assert(mk.kv.list "k/")
      until items[1].value > 3 or items[1].value ~= items[#items].value
      writer:cancel()
      return { #items, items[#items].value - items[1].value, (mk.kv.count "k/") }
    ]],
      { 5000, 0, 5000 }
    )
  end, SIM)

  t.it("returns pages from a single revision when limit and after are used", function()
    t.eq(
      eval [[
      fill(1500, "old")
      local first, _, page = mk.kv.list("k/", { limit = 1200 })
      assert(mk.kv.delete_range { from = key_of(1400) })
      local rest, _, last = mk.kv.list("k/",
        { limit = 300, after = first[#first].key, revision = page.revision })
      return { #first, page.more, #rest, rest[1].key, last.more, (pcall(mk.kv.list, "k/", { limit = 0 })) }
    ]],
      { 1200, true, 300, "k/01201", false, false }
    )
  end, SIM)

  t.it("returns the correct contents for every retained revision", function()
    eval [[
      local keys, expected = { "a", "a\0", "a\0b", "a\255", "a\255\255", "b", "\255" }, {}
      for i = 1, 60 do
        local key, prefix = keys[math.random(#keys)], keys[math.random(#keys)]
        assert(math.random(3) == 1 and mk.kv.delete(key) or mk.kv.set(key, { i }))
        local args = { prefix = prefix, limit = math.random(4) }
        expected[i] = { args = args, page = assert(mk.raft.query("kv", "list", args)) }
      end
      for _, old in ipairs(expected) do
        old.args.revision = old.page.index
        local page = assert(mk.raft.query("kv", "list", old.args))
        assert(mk.msgpack.encode(page) == mk.msgpack.encode(old.page), old.page.index)
      end
      return true
    ]]
  end, SIM)
end)

t.describe("a revision", function()
  t.it(
    "is rejected if it is in the future or was evicted because of limits.history_bytes",
    function()
      t.eq(
        eval(
          [[
      local old = fill(100, "old")
      local new = fill(100, "new")
      local value = mk.kv.get(key_of(1), { revision = old })
      fill(100, ("x"):rep(4000))
      return { value, code_of(mk.kv.list("k/", { revision = old })),
        code_of(mk.kv.get("k", { revision = new + 99 })) }
    ]],
          { history_bytes = 128 << 10 }
        ),
        { "old", "expired", "invalid" }
      )
    end,
    SIM
  )

  t.it("is rejected on every node after a compaction", function()
    local c <close> = t.cluster { n = 3 }
    c:start()
    c:wait_leader()
    local old = t.ok(c:propose("kv", "set", { key = "k", value = 1 })).index
    local new = t.ok(c:propose("kv", "set", { key = "k", value = 2 })).index
    t.ok(c:propose("kv", "compact", { revision = new }))
    for _, node in ipairs(c:nodes()) do
      t.eq(select(2, node:query("kv", "list", { revision = old })).code, "expired")
      t.eq(t.ok(node:query("kv", "list", { prefix = "k", revision = new })).items[1].value, 2)
    end
    t.eq(select(2, c:propose("kv", "compact", { revision = new })).code, "expired")
    t.eq(select(2, c:propose("kv", "compact", { revision = new + 99 })).reason, "future_revision")
  end, SIM)
end)

t.describe("a cursor", function()
  t.it("remains valid after its revision is evicted and compacted", function()
    t.eq(
      eval(
        [[
      local old = fill(1100, "old")
      assert(mk.kv.delete(key_of(1100)))
      local range <close> = assert(cursor.open { prefix = "k/", revision = old })
      assert(mk.raft.propose("kv", "compact", { revision = fill(1100, ("x"):rep(500)) }))
      local items = assert(range:advance()).items
      return { #items, items[1].value, items[100].value }
    ]],
        { history_bytes = 128 << 10 }
      ),
      { 100, "old", "old" }
    )
  end, SIM)

  t.it("is closed when it retains more than limits.range_bytes", function()
    t.eq(
      eval(
        [[
      fill(1100, "old")
      local range <close> = assert(cursor.open { prefix = "k/" })
      fill(1100, ("x"):rep(2000))
      return code_of(range:advance())
    ]],
        { history_bytes = 64 << 10, range_bytes = 1 << 20 }
      ),
      "expired"
    )
  end, SIM)

  t.it("shares limits.range_bytes with older cursors", function()
    local open = eval(
      [[
      for i = 1, 2 do assert(mk.kv.set(key_of(i), ("x"):rep(300000))) end
      local pages, open = {}, 0
      for i = 1, 50 do
        assert(mk.kv.set("other", ("x"):rep(100000)))
        local page = assert(cursor.open { prefix = "k/" }).page
        pages[i] = { page.cursor, page.offset }
      end
      for _, page in ipairs(pages) do
        if require("moonkeeper.core").request("range_next", table.unpack(page)) then open = open + 1 end
      end
      return open
    ]],
      { range_bytes = 1 << 20 }
    )
    t.ok(open >= 5 and open <= 11, open .. " cursors retain 100 kB each")
  end, SIM)

  t.it("does not let watches read an entry that is larger than the history limit [slow]", function()
    local replies = eval [[
      local request = require("moonkeeper.core").request
      for i = 1, 17 do assert(mk.kv.set(key_of(i), ("x"):rep(1000000))) end
      local _ <close> = assert(cursor.open { prefix = "k/", prepare = true })
      local first = assert(mk.kv.set("k/a", ("x"):rep(300000))).index
      assert(mk.kv.set("k/b", 1))
      local large = assert(mk.kv.delete_range "k/").index
      local replies = {}
      for from = first, large do
        local reply = assert(request("changes", "k/", from, 0))
        replies[#replies + 1] = { reply.changes and #reply.changes or "compacted",
          (reply.next or reply.compacted) - from }
      end
      return replies
    ]]
    t.eq(replies, { { 1, 1 }, { 1, 1 }, { "compacted", 1 } })
  end, SIM)

  t.it("fails instead of skipping a page when a request is repeated", function()
    t.eq(
      eval [[
      fill(2100, 0)
      local range <close> = assert(cursor.open { prefix = "k/" })
      local first = range.page
      assert(range:advance())
      range.page = first
      return code_of(range:advance())
    ]],
      "expired"
    )
  end, SIM)

  t.it("releases its share of the memory budget when it is closed or abandoned", function()
    local c <close> = t.cluster { n = 1, limits = { range_bytes = 1 << 20 } }
    c:start()
    local node = c:wait_leader()
    t.eq(
      t.ok(node:eval(HELPERS .. [[
      fill(1100, 0)
      local first = assert(cursor.open { prefix = "k/" })
      for _ = 1, 20 do cursor.open { prefix = "k/" } end
      local large, small = code_of(mk.kv.list "k/"), code_of(mk.kv.list "k/0001")
      first:close()
      return { large, small, code_of(cursor.open { prefix = "k/" }), code_of(mk.kv.list "k/") }
    ]])),
      { "busy", "ok", "ok", "busy" }
    )
    c:run_for(70000)
    t.eq(t.ok(node:eval [[return #assert(mk.kv.list "k/")]]), 1100)
  end, { modes = { "sim" }, timeout_ms = 120000 })
end)

t.it("a transaction either returns a complete listing or has no effect", function()
  t.eq(
    eval [[
    fill(1100, 0)
    local complete = assert(mk.kv.txn { { op = "list", prefix = "k/00" } }).results[1]
    local code = code_of(mk.kv.txn { { op = "set", key = "flag", value = 1 },
      { op = "list", prefix = "k/" } })
    return { #complete.items, code, (mk.kv.count "flag") }
  ]],
    { 999, "too_large", 0 }
  )
end, SIM)
