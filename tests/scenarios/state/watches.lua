-- Event delivery, ordering and lifetime of mk.kv.watch.
local t = require "moonkeeper.test"

local function fill(c, prefix, count)
  for first = 1, count, 128 do
    local ops = {}
    for i = first, math.min(count, first + 127) do
      ops[#ops + 1] = { op = "set", key = prefix .. i, value = 0 }
    end
    t.ok(c:propose("kv", "txn", { ops = ops }))
  end
end

t.describe("watches", function()
  local function mirrors_agree(c)
    local since_ms = c:now_ms()
    local want = {}
    for _, item in ipairs(c:query("kv", "list", { prefix = "w/", limit = 1000 }).items) do
      want[item.key] = item.value
    end
    for id = 1, 3 do
      c:node(id):eval("mk.emit('mirror.request')")
    end
    c:run_until(function()
      return #c:events { name = "mirror.dump", since_ms = since_ms } >= 3
    end, 1000)
    local agree = true
    for _, ev in ipairs(c:events { name = "mirror.dump", since_ms = since_ms }) do
      agree = agree and pcall(t.eq, ev.payload.keys, want)
    end
    return agree
  end

  t.it("a loop that ignores the end of its watch fails instead of spinning", function(mode)
    local c <close> = t.cluster { mode = mode, n = 1 }
    c:start()
    local result = t.ok(c:wait_leader():eval [[
      local watch, reports = mk.kv.watch "a/", 0
      for _ = 1, 150 do assert(select(2, watch:next(0)).code == "timeout") end
      watch:close()
      local _, err = pcall(function()
        while reports < 1000 and not watch:next() do reports = reports + 1 end
      end)
      return { reports = reports, err = err }
    ]])
    t.eq(result.reports, 100)
    t.match(result.err, ":5: watch:next has reported .* 100 times %(it was closed%)")
  end)

  t.it("an oversized value fails only the watches on its key [slow]", function(mode)
    local c <close> = t.cluster { mode = mode }
    c:start()
    local result = t.ok(c:wait_leader():eval [[
      local affected, other, value, empty = mk.kv.watch "big/", mk.kv.watch "small/", {}, {}
      for i = 1, 400000 do value[i] = empty end
      for _ = 1, 2 do assert(mk.kv.set("big/x", value)) end
      assert(mk.kv.set("small/x", 1))
      local event, _, err = other:next(1000), affected:next(1000)
      local is_iterable = pcall(affected, 0)
      local _, last = pcall(function() for _ = 1, 100 do affected:next() end end)
      return { event and event.key, err and err.code, is_iterable, last:match "times %((%S+):" }
    ]])
    t.eq(result, { "small/x", "too_large", false, "too_large" })
  end, { modes = { "sim" } })

  t.it(
    "if the shared watch task fails, the failure is reported and new watches still work",
    function(mode)
      local c <close> = t.cluster { mode = mode }
      c:allow_errors "injected"
      c:start()
      local result = t.ok(c:wait_leader():eval [[
      local core = require "moonkeeper.core"
      local changes = core.changes
      core.changes = function() error "injected" end
      local _, err = mk.kv.watch("a"):next(1000)
      core.changes = changes
      local watch = mk.kv.watch "a"
      assert(mk.kv.set("a", 1))
      return { err.code, watch:next(1000).key }
    ]])
      t.eq(result, { "canceled", "a" })
    end,
    { modes = { "sim" } }
  )

  t.it("a slow reader receives a large initial listing once [slow]", function(mode)
    local c <close> = t.cluster { mode = mode }
    c:start()
    local leader = c:wait_leader()
    for first = 0, 4224, 128 do
      local ops = {}
      for i = first, first + 127 do
        ops[#ops + 1] = { op = "set", key = "w/" .. i, value = i }
      end
      t.ok(c:propose("kv", "txn", { ops = ops }))
    end
    local seen = t.ok(leader:eval [[
      local seen = { gap = 0, set = 0 }
      for ev in mk.kv.watch("w/", { initial = true }) do
        if ev.type == "synced" then return seen end
        seen[ev.type] = seen[ev.type] + 1
        if seen.set % 100 == 1 then assert(mk.kv.set("w/0", seen.set)) end
      end
    ]])
    t.eq(seen, { gap = 0, set = 4352 })
  end, { modes = { "sim" } })

  t.it("fenced writes are delivered", function(mode)
    local c <close> = t.cluster { mode = mode }
    c:start()
    local seen = t.ok(c:wait_leader():eval [[
      local changes <close> = mk.kv.watch("w/")
      mk.while_leader("writer", function(lead) assert(mk.kv.set("w/1", "fenced", { fence = lead })) end)
      local ev = assert(changes:next(1000))
      return { ev.type, ev.key, ev.value }
    ]])
    t.eq(seen, { "set", "w/1", "fenced" })
  end, { modes = { "sim" } })

  -- write(n) commits n transactions of 128 keys, whose values count upward. read() checks that a
  -- watch returns these values in order, and returns the last one and the type of the event that
  -- interrupts them.
  local SLOW_READER = [[
    local written = 0
    local function write(count, padding)
      for _ = 1, count do
        local ops = {}
        for i = 1, 128 do ops[i] = { op = "set", key = "w/" .. i, value = { written + i, padding } } end
        written = written + 128
        assert(mk.kv.txn(ops))
      end
    end
    local function read(watch, seen, count)
      for number = seen + 1, seen + (count or 1000000) do
        local ev = watch:next(100)
        if not ev or ev.type ~= "set" then return number - 1, ev and ev.type end
        assert(ev.value[1] == number and ev.last == (number % 128 == 0), number)
      end
      return seen + count
    end
  ]]

  local function slow_test(name, source, want, history_bytes)
    t.it(name, function()
      local c <close> = t.cluster { n = 1, limits = { history_bytes = history_bytes } }
      c:start()
      t.eq(t.ok(c:wait_leader():eval(SLOW_READER .. source)), want)
    end, { modes = { "sim" } })
  end

  slow_test(
    "watches of overlapping prefixes receive a burst of entries once, in order and whole",
    [[
    local first = assert(mk.kv.set("start", 1)).index + 1
    local starts = { [""] = first, a = first + 7, ab = first, b = first + 30, abc = first + 31 }
    local readers, entries = {}, {}
    for prefix, from in pairs(starts) do
      readers[prefix] = mk.task.spawn(function()
        local watch <close>, seen = mk.kv.watch(prefix, { from_index = from }), {}
        for ev in function() return watch:next(200) end do
          seen[#seen + 1] = ("%d %s %s"):format(ev.index, ev.key, ev.last)
        end
        return table.concat(seen, ",")
      end)
    end
    mk.task.sleep(10)
    mk.task.scope(function()
      for _ = 1, 60 do
        mk.task.spawn(function()
          local keys, ops = {}, {}
          for i = 1, math.random(3) == 1 and math.random(100) or 1 do
            keys[i] = ({ "a", "ab", "abc", "b" })[math.random(4)] .. i
          end
          table.sort(keys)
          for i, key in ipairs(keys) do ops[i] = { op = "set", key = key, value = ("x"):rep(300) } end
          entries[assert(mk.kv.txn(ops)).index] = keys
        end)
      end
    end)
    local wrong = {}
    for prefix, from in pairs(starts) do
      local want = {}
      for index = from, mk.raft.status().last_applied do
        local keys = {}
        for _, key in ipairs(entries[index] or {}) do
          if key:sub(1, #prefix) == prefix then keys[#keys + 1] = key end
        end
        for i, key in ipairs(keys) do want[#want + 1] = ("%d %s %s"):format(index, key, i == #keys) end
      end
      if #want == 0 or readers[prefix]:join() ~= table.concat(want, ",") then wrong[#wrong + 1] = prefix end
    end
    return table.concat(wrong, ",") .. #wrong
  ]],
    "0"
  )

  t.it("follow repeats a failed call with the table that was stored", function()
    local c <close> = t.cluster { n = 1 }
    c:allow_errors "expected failure"
    c:start()
    local seen = t.ok(c:wait_leader():eval [[
    local seen = {}
    assert(mk.kv.set("w/listed", { n = 1 }))
    mk.task.spawn(mk.kv.follow, "w/", function(name, value)
      if name then
        seen[name] = (seen[name] or "") .. value.n
        value.n = 9
        assert(#seen[name] == 3, "expected failure")
      end
    end)
    mk.task.sleep(10)
    assert(mk.kv.set("w/a", { n = 2 }))
    assert(mk.kv.set("w/b", { n = 3 }))
    mk.task.sleep(3000)
    return seen
  ]])
    t.eq(seen, { listed = "111", a = "222", b = "333" })
  end, { modes = { "sim" } })

  slow_test(
    "a slow reader continues from the history, even within a transaction",
    [[
    local watch <close> = mk.kv.watch "w/"
    write(2)
    local seen = read(watch, 0, 130)
    write(34)
    seen = read(watch, seen, 4400) -- into the last batch, so that the queue fills again
    write(34)
    seen = read(watch, seen)
    write(1)
    return { read(watch, seen), watch:progress() ~= nil }
  ]],
    { 71 * 128, true }
  )

  slow_test(
    "slow readers of large values lose nothing when their queues run out of memory [slow]",
    [[
    local watches, seen = {}, {}
    for i = 1, 5 do watches[i] = mk.kv.watch "w/" end
    local fast = mk.task.spawn(function() return (read(mk.kv.watch "w/", 0)) end)
    write(1, ("x"):rep(8000))
    for i = 1, 5 do seen[i] = read(watches[i], 0, i) end
    write(8, ("x"):rep(8000)) -- 17 MB in total, including the previous values
    seen[6] = fast:join()
    for i = 1, 5 do seen[i] = read(watches[i], seen[i]) end
    return seen
  ]],
    { 1152, 1152, 1152, 1152, 1152, 1152 },
    32 << 20
  )

  slow_test(
    "a slow reader's queue stays empty after it has run out of memory",
    [[
    local watch <close> = mk.kv.watch "w/"
    local function write_large(first, last)
      for i = first, last do assert(mk.kv.set("w/" .. i, ("x"):rep(1000000))) end
      mk.task.sleep(10)
      collectgarbage()
      return collectgarbage "count"
    end
    local overflow_kib, later_kib, count = write_large(1, 17), write_large(18, 19), 0
    while watch:next(100) do count = count + 1 end
    -- The queue has its whole capacity of 16 such changes again.
    return { later_kib - overflow_kib < 500, count, write_large(20, 35) - later_kib > 15000 }
  ]],
    { true, 19, true },
    32 << 20
  )

  -- drain() reads all available events. It returns their number, and how many of the watches had
  -- lost their queues.
  local QUEUES = [[
    local function open(prefix, count)
      local watches = {}
      for i = 1, count do watches[i] = mk.kv.watch(prefix) end
      return watches
    end
    local function write_megabytes(prefix, count)
      for i = 1, count do assert(mk.kv.set(prefix .. i, ("x"):rep(1000000))) end
      mk.task.sleep(10)
    end
    local function drain(watches)
      local result = { events = 0, behind = 0 }
      for _, watch in ipairs(watches) do
        if not watch:progress() then result.behind = result.behind + 1 end
        while watch:next(0) do result.events = result.events + 1 end
      end
      return result
    end
  ]]

  slow_test("a change counts once toward the memory of the queues that share it", QUEUES .. [[
    local watches = open("w/", 20)
    write_megabytes("w/", 1)
    return drain(watches)
  ]], { events = 20, behind = 0 })

  slow_test(
    "only the largest queues are discarded when the queues run out of memory [slow]",
    QUEUES
      .. [[
    local early, stalled, late = open("w/", 10), open("stalled/", 2), open("w/", 10)
    write_megabytes("stalled/", 16)
    write_megabytes("w/", 1)
    return { drain(early), drain(stalled), drain(late) }
  ]],
    { { events = 10, behind = 0 }, { events = 32, behind = 2 }, { events = 10, behind = 0 } },
    32 << 20
  )

  slow_test(
    "a shared change stops counting when its watches have read it or are closed [slow]",
    QUEUES
      .. [[
    local readers, closed = open("w/", 2), mk.kv.watch "w/"
    write_megabytes("w/a", 9)
    drain(readers)
    closed:close()
    write_megabytes("w/b", 9)
    return drain(readers)
  ]],
    { events = 18, behind = 0 }
  )

  slow_test(
    "references to shared changes count toward the memory of the queues [slow]",
    QUEUES
      .. [[
    local watches, queued = open("w/", 10000), 0
    local last = mk.kv.watch "last"
    for i = 1, 40 do -- Changes that are dispatched together would share a reference.
      assert(mk.kv.set("w/", i))
      assert(mk.kv.set("last", i))
      assert(last:next())
    end
    for _, watch in ipairs(watches) do
      if watch:progress() then queued = queued + 1 end
    end
    for _, watch in ipairs(watches) do watch:close() end
    return queued // 1000
  ]],
    7 -- A quarter of the queues was discarded.
  )

  slow_test(
    "a reader that is behind the history receives one gap and then the current keys",
    [[
    local watch <close> = mk.kv.watch "w/"
    write(40, ("x"):rep(100))
    local types = { set = 0 }
    for ev in function() return watch:next(100) end do
      if ev.type == "gap" then write(40, ("x"):rep(100)) end -- The listing covers these changes too.
      types[ev.type] = (types[ev.type] or 0) + 1
    end
    return types
  ]],
    { gap = 1, set = 128, synced = 1 },
    1 << 20
  )

  slow_test(
    "changes from the history follow a listing and do not repeat it",
    [[
    for first = 1000, 2000, 100 do
      local ops = {}
      for i = 1, 100 do ops[i] = { op = "set", key = "w/" .. first + i, value = 0 } end
      assert(mk.kv.txn(ops))
    end
    local watch <close> = mk.kv.watch("w/", { initial = true })
    watch:next() -- Reads the first of two pages.
    assert(mk.kv.txn { { op = "set", key = "w/1001", value = 1 }, { op = "set", key = "w/2100", value = 1 } })
    write(42)
    repeat local ev = watch:next() until assert(ev.last == nil) and ev.type == "synced"
    local ev = watch:next()
    return { ev.key, ev.last }
  ]],
    { "w/1001", true }
  )

  slow_test(
    "the batches of many slow readers share a limit",
    [[
    local core, from, watches = require "moonkeeper.core", assert(mk.kv.set("start", 1)).index, {}
    for i = 1, 10 do assert(mk.kv.set("w/" .. i, ("x"):rep(10000))) end
    for i = 1, 200 do watches[i] = mk.kv.watch("w/", { from_index = from }) end
    local changes, requests = core.changes, 0
    core.changes = function(prefix, ...)
      requests = requests + (prefix and 1 or 0)
      return changes(prefix, ...)
    end
    for i = 1, 10 do assert(watches[1]:next().key == "w/" .. i) end
    return requests
  ]],
    4
  )

  t.it(
    "a backlog larger than the memory limit is replaced by a gap and a full listing [slow]",
    function(mode)
      local c <close> = t.cluster { n = 1, mode = mode }
      c:start()
      t.ok(c:wait_leader():propose("mk.quota", "set", { bytes = 256 << 20 }))
      local seen = t.ok(c:wait_leader():eval([[
      local seen = { set = 0 }
      local changes <close> = mk.kv.watch("w/")
      for i = 1, 100 do assert(mk.kv.set("w/" .. i, ("x"):rep(900000))) end -- the memory limit is 64 MB
      for ev in changes do
        seen[ev.type] = (seen[ev.type] or 0) + 1
        if ev.type == "synced" then return seen end
      end
    ]]))
      t.eq(seen, { gap = 1, set = 100, synced = 1 })
    end,
    { modes = { "sim" } }
  )

  t.it("a watch misses no change across snapshots and restarts [slow]", function(mode)
    local c <close> = t.cluster {
      mode = mode,
      scripts = { "tests/scenarios/scripts/mirror.lua" },
      snapshot = { entries = 20, keep_entries = 5, hold_bytes = 0 },
    }
    c:start()
    local n = 0
    local function change(count)
      for _ = 1, count do
        n = n + 1
        local key = "w/" .. n * 7 % 10
        if n % 4 == 0 then
          t.ok(c:propose("kv", "delete", { key = key }))
        elseif n % 9 == 0 then
          c:propose("kv", "set", { key = key, value = "never", if_version = 1 })
        elseif n % 5 == 0 then
          t.ok(c:propose("kv", "txn", {
            ops = {
              { op = "set", key = key, value = n },
              { op = "delete", key = "w/" .. (n * 7 + 3) % 10 },
              { op = "set", key = "other", value = n },
            },
          }))
        elseif n % 11 == 0 then
          t.ok(c:propose("kv", "txn", {
            compare = { { key = key, version = n % 2 } },
            ops = { { op = "set", key = key, value = n } },
            otherwise = { { op = "txn", ops = { { op = "set", key = key, value = -n } } } },
          }))
          c:propose("kv", "set", { key = key, keep_value = true })
        elseif n % 13 == 0 then
          t.ok(c:propose("kv", "delete_range", { from = key, to = "w/9", limit = 3 }))
        else
          t.ok(c:propose("kv", "set", { key = key, value = n }))
        end
      end
    end
    c:wait_leader()
    for round = 1, 4 do
      change(10)
      c:run_until(function()
        return mirrors_agree(c)
      end, 5000, "all mirrors to agree")
      local id = round % 3 + 1
      c:crash(id)
      c:wait_leader(10000)
      change(40)
      c:restart(id)
    end
    change(10)
    c:run_until(function()
      return mirrors_agree(c)
    end, 5000, "all mirrors to agree")
    t.eq(#c:events { name = "error" }, 0)
  end, { seeds = 10, modes = { "sim" }, timeout_ms = 200000 })

  t.it("a reloaded script replaces the watches of the old generation [slow]", function(mode)
    local c <close> = t.cluster { mode = mode, scripts = { "tests/scenarios/scripts/mirror.lua" } }
    c:start()
    c:wait_leader()
    for i = 1, 20 do
      t.ok(c:propose("kv", "set", { key = "w/" .. i % 7, value = i }))
      if i % 5 == 0 then
        t.eq(t.ok(c:reload(i // 5 % 3 + 1, { force = true }))[1].outcome, "reloaded")
      end
    end
    c:run_until(function()
      return mirrors_agree(c)
    end, 5000, "all mirrors to agree")
    t.eq(#c:events { name = "error" }, 0)
  end, { seeds = 5, modes = { "sim" } })

  local function eval_test(source, opts)
    return function(mode)
      local c <close> = t.cluster { n = 1, mode = mode }
      c:start()
      local leader = c:wait_leader()
      if opts.keys then
        fill(c, "w/", opts.keys)
      end
      t.eq(t.ok(leader:eval(source)), opts.want)
      t.eq(#c:events { name = "error" }, 0)
    end
  end

  t.it(
    "each watch receives the changes under its prefix in log order",
    eval_test(
      [[
    local seen, prefixes = {}, { "", "a", "a/", "a/b", "b", "a/b/c" }
    for i, prefix in ipairs(prefixes) do
      local keys = {}
      seen[i] = keys
      mk.task.spawn(function()
        for ev in mk.kv.watch(prefix) do keys[#keys + 1] = ev.key .. (ev.value and "+" or "-") end
      end)
    end
    mk.task.sleep(10)
    assert(mk.kv.txn { { op = "set", key = "a/b", value = 1 }, { op = "set", key = "b", value = 1 },
      { op = "delete", key = "none" } })
    assert(mk.kv.txn { { op = "delete_range", prefix = "a/" } })
    assert(mk.kv.set("a", 1))
    assert(mk.kv.set("a/b/c", 1))
    mk.task.sleep(10)
    for i, keys in ipairs(seen) do seen[i] = table.concat(keys, " ") end
    return seen
  ]],
      {
        want = {
          "a/b+ b+ a/b- a+ a/b/c+",
          "a/b+ a/b- a+ a/b/c+",
          "a/b+ a/b- a/b/c+",
          "a/b+ a/b- a/b/c+",
          "b+",
          "a/b/c+",
        },
      }
    ),
    { modes = { "sim" } }
  )

  t.it(
    "changes that match no watch are not sent to the script but remain available",
    eval_test(
      [[
    local core, received = require "moonkeeper.core", 0
    local changes = core.changes
    core.changes = function(...)
      local batch, next_index, compacted = changes(...)
      received = received + 1
      return batch, next_index, compacted
    end
    local long = ("x"):rep(100)
    local idle, closed, deep = mk.kv.watch "idle/", mk.kv.watch "a/", mk.kv.watch(long .. "/1")
    closed:close()
    local first = assert(mk.kv.set("a/1", 1)).index
    for i = 2, 20 do assert(mk.kv.set("a/" .. i, i)) end
    local replies, live, resumed = received, mk.kv.watch "a/", mk.kv.watch("a/2", { from_index = first })
    local is_current = live:progress() >= first + 19
    for _, key in ipairs { long .. "/2", long .. "/1", "a/21" } do assert(mk.kv.set(key, 0)) end
    return { replies, is_current, live:next().key, deep:next().key:sub(-2), idle:next(0) == nil,
      resumed:next().key, resumed:next().key, resumed:next().key }
  ]],
      { want = { 0, true, "a/21", "/1", true, "a/2", "a/20", "a/21" } }
    ),
    { modes = { "sim" } }
  )

  t.it("an idle watch reports progress while unrelated writes overflow the history", function()
    local c <close> = t.cluster { n = 1, limits = { history_bytes = 1 << 20 } }
    c:start()
    t.eq(
      t.ok(c:wait_leader():eval [[
      local watch, index = mk.kv.watch "idle/", 0
      for _ = 1, 40 do index = assert(mk.kv.set("other", ("x"):rep(50000))).index end
      local is_current = watch:progress() >= index
      assert(mk.kv.set("idle/x", 1))
      return { is_current, watch:next().type }
    ]]),
      { true, "set" }
    )
  end, { modes = { "sim" } })

  t.it(
    "each watch receives its own copy of an event",
    eval_test(
      [[
    local first <close> = mk.kv.watch "k"
    local second <close> = mk.kv.watch "k"
    assert(mk.kv.set("k", { list = { 1 }, none = mk.array {} }))
    local ev = first:next()
    ev.value.list[1], ev.key = 2, "mine"
    ev = second:next()
    return { ev.key, ev.value.list[1], mk.json.encode(ev.value.none) }
  ]],
      { want = { "k", 1, "[]" } }
    ),
    { modes = { "sim" } }
  )

  t.it(
    "closing a watch during delivery does not affect other watches",
    eval_test(
      [[
    local watches, seen = {}, {}
    for i = 1, 5 do
      watches[i], seen[i] = mk.kv.watch "w/", 0
      mk.task.spawn(function()
        for ev in watches[i] do
          seen[i] = seen[i] + 1
          if i == 2 then watches[2]:close() watches[4]:close() end
        end
      end)
    end
    for i = 1, 3 do assert(mk.kv.set("w/" .. i, i)) end
    mk.task.sleep(10)
    for i = 1, 5 do watches[i]:close() end
    return { seen[1], seen[2], seen[3], seen[5] }
  ]],
      { want = { 3, 1, 3, 3 } }
    ),
    { modes = { "sim" } }
  )

  t.it(
    "a watch closes when its task returns, is canceled or is killed [slow]",
    eval_test(
      [[
    local ends = {}
    local function begin(name, fn)
      local its = mk.task.event()
      local watch
      local owner = mk.task.spawn(function()
        watch = mk.kv.watch("w/")
        its:set()
        fn()
      end)
      its:wait()
      mk.task.spawn(function()
        for _ in watch do end
        ends[#ends + 1] = name
      end)
      return owner
    end
    begin("returned", function() mk.task.sleep(10) end)
    begin("canceled", function() mk.task.sleep(1000) end):cancel()
    mk.task.sleep(20)
    mk.on("error", function() end)
    pcall(function() begin("killed", function() mk.task.sleep(10) while true do end end):join() end)
    mk.task.sleep(10)
    return ends
  ]],
      { want = { "canceled", "returned", "killed" } }
    ),
    { modes = { "sim" } }
  )

  t.it(
    "a watch that starts at an earlier index causes no duplicate events on other watches",
    eval_test(
      [[
    local now <close> = mk.kv.watch("w/")
    assert(mk.kv.txn { { op = "set", key = "w/a", value = 1 },
      { op = "set", key = "w/b", value = 1 } })
    assert(mk.kv.set("w/c", 1))
    local seen = {}
    local function read(watch, ms)
      for ev in function() return (watch:next(ms)) end do
        seen[#seen + 1] = ev.type == "set" and ev.key or ev.type
      end
      seen[#seen + 1] = "|"
    end
    read(now, 10)
    local from = mk.kv.list("w/")[1].version
    local back <close> = mk.kv.watch("w/", { from_index = from })
    local more <close> = mk.kv.watch("w/c", { from_index = from + 1 })
    assert(mk.kv.set("w/cd", 1))
    read(back, 10) read(now, 10) read(more, 10)
    return table.concat(seen, " ")
  ]],
      { want = "w/a w/b w/c | w/a w/b w/c w/cd | w/cd | w/c w/cd |" }
    ),
    { modes = { "sim" } }
  )

  t.it(
    "an event includes the previous value",
    eval_test(
      [[
    local a = assert(mk.kv.set("w/a", 1)).index
    assert(mk.kv.txn { { op = "set", key = "x", value = 1 }, { op = "set", key = "w/a", value = 2 } })
    assert(mk.kv.delete "w/a")
    local seen = {}
    local watch <close> = mk.kv.watch("w/", { from_index = a })
    for i = 1, 3 do
      local ev = watch:next(1000)
      local previous = ev.previous or {}
      seen[i] = { ev.type, ev.value or 0, previous.value or 0, ev.changes or 0, ev.index - a }
    end
    return seen
  ]],
      { want = { { "set", 1, 0, 1, 0 }, { "set", 2, 1, 2, 1 }, { "delete", 0, 2, 0, 2 } } }
    ),
    { modes = { "sim" } }
  )

  t.it("a watch can resume from the index of a read, even after a restart [slow]", function(mode)
    local c <close> = t.cluster { mode = mode }
    c:start()
    c:wait_leader()
    fill(c, "w/", 300)
    local read = t.ok(c:query("kv", "list", { prefix = "w/" })).index
    t.ok(c:propose("kv", "delete", { key = "w/7" }))
    for _, node in ipairs(c:nodes()) do
      c:crash(node.id)
      c:restart(node.id)
      c:wait_leader()
    end
    for _, node in ipairs(c:nodes()) do
      local ev = t.ok(node:eval(
        [[
        local watch <close> = mk.kv.watch("w/", { from_index = ... })
        return watch:next(5000)
      ]],
        read + 1
      ))
      t.eq({ ev.type, ev.key }, { "delete", "w/7" })
    end
  end, { modes = { "sim" } })

  t.it(
    "changes made during a large initial listing are delivered [slow]",
    eval_test(
      [[
    local seen, synced, count, stale = {}, false, 0, 0
    mk.task.spawn(function()
      for ev in mk.kv.watch("w/", { initial = true }) do
        synced = synced or ev.type == "synced"
        seen[ev.key or ""] = ev.value
      end
    end)
    while not synced and count < 300 do
      count = count + 1
      assert(mk.kv.set("w/" .. 30000 - count, 1))
    end
    mk.task.sleep(1000)
    for i = 1, count do stale = stale + (seen["w/" .. 30000 - i] == 1 and 0 or 1) end
    return { synced, count > 3, stale }
  ]],
      { keys = 30000, want = { true, true, 0 } }
    ),
    { modes = { "sim" }, seeds = 3 }
  )

  t.it(
    "changes that a listing contains are skipped without blocking other tasks [slow]",
    eval_test(
      [[
    local watch <close> = mk.kv.watch("w/", { initial = true })
    for first = 1001, 4000, 100 do
      local ops = {}
      for i = 1, 100 do ops[i] = { op = "set", key = "w/" .. first + i - 1, value = 0 } end
      assert(mk.kv.txn(ops))
    end
    watch:next() -- Reads the first of three pages.
    for _, key in ipairs { "w/2001", "w/4000", "w/2000" } do assert(mk.kv.set(key, 1)) end
    repeat until watch:next().type == "synced"
    mk.task.sleep(100)
    local has_yielded = false
    mk.task.spawn(function() has_yielded = true end)
    return { watch:next().key, has_yielded }
  ]],
      { want = { "w/2000", true } }
    ),
    { modes = { "sim" } }
  )

  t.it(
    "10,000 watches that request an initial listing can start concurrently [slow]",
    eval_test(
      [[
    local synced, seen, all = 0, 0, mk.task.event()
    for i = 1, 10000 do
      mk.task.spawn(function()
        for ev in mk.kv.watch(("w/%d/"):format(i), { initial = true }) do
          if ev.type == "synced" then synced = synced + 1 else seen = seen + 1 end
          if synced == 10000 then all:set() end
        end
      end)
    end
    all:wait()
    for i = 1, 10000, 1000 do assert(mk.kv.set(("w/%d/x"):format(i), i)) end
    mk.task.sleep(10)
    return { synced, seen }
  ]],
      { want = { 10000, 10 } }
    ),
    { modes = { "sim" } }
  )
end)
