-- Script files are local to each node. Writes are atomic and durable.
local t = require "moonkeeper.test"

t.describe("mk.fs", function()
  t.it("files are local to a node and survive process and host crashes", function(mode)
    local c <close> = t.cluster { n = 2, mode = mode }
    c:start()
    c:wait_leader()
    for id = 1, 2 do
      t.eq(t.ok(c:node(id):eval("return mk.fs.write('state/id', ...)", "n" .. id)), true)
    end
    local _, code, message = c:node(1)
      :eval("local d, e = mk.fs.read 'other' return d, e.code, tostring(e)")
    t.eq(code, "not_found")
    t.match(message, "other: no such file")
    for _, how in ipairs { {}, { host = true } } do
      c:crash(1, how)
      c:restart(1)
      t.eq(t.ok(c:node(1):eval("return mk.fs.read 'state/id'")), "n1")
      t.eq(t.ok(c:node(2):eval("return mk.fs.read 'state/id'")), "n2")
    end
  end, { modes = { "sim", "real" }, seeds = 3 })

  t.it("files can be inspected, listed and removed", function(mode)
    local c <close> = t.cluster { n = 1, mode = mode }
    c:start()
    local function call(name, ...)
      return t.ok(c:node(1):eval("local r, e = mk.fs." .. name .. "(...) return r or e.code", ...))
    end
    t.eq(call "list", {})
    local before_ms = c:node(1):eval "return mk.time.wall_ms()"
    for _, path in ipairs { "d/b", "d/a", "d/sub/c", "dd" } do
      call("write", path, path, { mode = "0640" })
    end
    t.eq({ call "list", call("list", "d") }, { { "d", "dd" }, { "a", "b", "sub" } })
    local info = call("stat", "d/sub/c")
    t.eq({ info.type, info.size, info.mode }, { "file", 7, "0640" })
    t.ge(info.modified_ms, before_ms - 2000) -- File systems use a coarse clock.
    t.ge(c:node(1):eval "return mk.time.wall_ms()", info.modified_ms)
    t.eq(call("stat", "d/sub").type, "directory")
    t.eq({ call("remove", "d/sub"), call("list", "dd"), call("read", "d") }, { "io", "io", "io" })
    t.eq({ call("write", "dd/below", ""), call("read", "dd") }, { "io", "dd" })
    t.eq(
      { call("remove", "d/sub/c"), call("list", "d/sub"), call("remove", "d/sub") },
      { true, {}, true }
    )
    t.eq(call("remove", "d/a"), true)
    c:crash(1, { host = true })
    c:restart(1)
    t.eq(call("list", "d"), { "b" })
    for _, name in ipairs { "stat", "list", "remove", "read" } do
      t.eq({ call(name, "d/a"), call(name, "d/sub") }, { "not_found", "not_found" })
    end
  end, { modes = { "sim", "real" } })

  t.it("a power loss during a write leaves either the old or the new content [slow]", function(mode)
    local c <close> = t.cluster { n = 1, mode = mode }
    c:start()
    c:wait_leader()
    local seen, durable = {}, 0
    for round = 1, 16 do
      c:node(1):eval(
        [[do
        mk.task.spawn(function(n) mk.fs.write('x', (n .. ';'):rep(2000)) mk.kv.set('done', n) end, ...)
      end]],
        round
      )
      c:run_for(round == 1 and 0 or round == 2 and 100 or math.random(0, 12))
      c:crash(1, { host = true })
      c:restart(1)
      c:wait_leader()
      local done = c:query("kv", "get", { key = "done" })
      durable = done and done.value or durable
      local content = c:node(1):eval("return mk.fs.read 'x' or ''")
      local number = math.tointeger(tonumber(content:match "^(%d+);")) or 0
      t.eq(content, number > 0 and (number .. ";"):rep(2000) or "")
      t.ge(number, durable)
      seen[number == round] = true
    end
    t.ok(seen[true] and seen[false], "crashes occurred both before and after a write")
  end, { modes = { "sim" }, seeds = 2, timeout_ms = 120000 })

  t.it("a disk error is returned to the caller and preserves the old content", function(mode)
    local c <close> = t.cluster { n = 1, mode = mode }
    c:start()
    c:wait_leader()
    local function write(text)
      return c:node(1):eval("local d, e = mk.fs.write('x', ...) return d or e.code", text)
    end
    t.eq(write "old", true)
    for kind, code in pairs { full = "no_space", write_fail = "io", fsync_fail = "io" } do
      c:disk(1, kind, { of = "scripts" })
      t.eq(write(("new"):rep(10000)), code)
      c:disk(1, "ok")
      t.eq(c:node(1):eval "return mk.fs.read 'x'", "old")
    end
    c:disk(1, "read_fail", { of = "scripts" })
    t.eq(c:node(1):eval "local d, e = mk.fs.read 'x' return e.code", "io")
    c:disk(1, "ok")
    c:disk(1, "slow", { of = "scripts", ms = 500 })
    local began = c:now_ms()
    t.eq(write "new", true)
    t.ge(c:now_ms() - began, 500)
    t.ok(c:propose("kv", "set", { key = "a", value = 1 }), "the log disk is unaffected")
    local ok, err = pcall(c.disk, c, 1, "flip", { of = "scripts" })
    t.ok(not ok)
    t.match(tostring(err), "only to the log disk")
  end, { modes = { "sim" } })

  t.it("appends create a file, separate lines and can exceed the limit of reads", function(mode)
    local c <close> = t.cluster { n = 1, mode = mode }
    c:start()
    local function eval(source)
      return t.ok(c:node(1):eval(source))
    end
    t.eq(
      eval [[
      assert(mk.fs.append("d/log", "a\n", { mode = "0640" }))
      for fragment, data in ("bc=d\n,e=\0\n,f=\x80\n"):gmatch "(%a+)=([^,]+)" do
        assert(mk.fs.write("d/log", mk.fs.read "d/log" .. fragment) and mk.fs.append("d/log", data))
      end
      return { mk.fs.read "d/log", mk.fs.stat("d/log").mode, select(2, mk.fs.append("d", "x")).code }
    ]],
      { "a\nbc\nd\ne\0\nf\x80\n", "0640", "io" }
    )
    t.eq(
      eval [[
      for _ = 1, 2 do assert(mk.fs.append("large", ("x"):rep(3 << 20))) end
      return { mk.fs.stat("large").size, select(2, mk.fs.read "large").code }
    ]],
      { 6 << 20, "too_large" }
    )
  end, { modes = { "sim", "real" } })

  t.it("each acknowledged line is intact after a power loss [slow]", function()
    local c <close> = t.cluster { n = 1 }
    c:start()
    local has_fragment = false
    for round = 1, 40 do
      local path, line = "log" .. round, ("x"):rep(2000) .. "\n"
      local function append()
        t.ok(c:node(1):eval("return mk.fs.append(...)", path, line))
      end
      append()
      c:disk(1, "slow", { of = "scripts", ms = 100 })
      c:node(1):eval("do mk.task.spawn(mk.fs.append, ...) end", path, line)
      c:run_for(10)
      c:crash(1, { host = true })
      c:disk(1, "ok")
      c:restart(1)
      append()
      local content = t.ok(c:node(1):eval("return mk.fs.read(...)", path))
      t.eq({ content:sub(1, #line), content:sub(-#line - 1) }, { line, "\n" .. line })
      has_fragment = has_fragment or #content % #line ~= 0
    end
    t.ok(has_fragment, "a power loss tore a line")
  end, { modes = { "sim" }, timeout_ms = 120000 })

  t.it("chunks of text are appended unchanged, also to several files in turn", function()
    local c <close> = t.cluster { n = 1 }
    c:start()
    local contents = c:node(1):eval [[
      for _, chunk in ipairs { "12", "", "34\n", "5", "6", "7\n" } do
        assert(mk.fs.append("a", chunk) and mk.fs.append("b", chunk))
      end
      return { mk.fs.read "a", (mk.fs.read "b") }]]
    t.eq(contents, { "1234\n567\n", "1234\n567\n" })
  end, { modes = { "sim" } })

  t.it("a failed append leaves no part of its data", function()
    local c <close> = t.cluster { n = 1 }
    c:start()
    local function append(text)
      return c:node(1):eval("local d, e = mk.fs.append('x', ...) return d or e.code", text)
    end
    t.eq(append "old\n", true)
    for kind, code in pairs { full = "no_space", write_fail = "io", fsync_fail = "io" } do
      c:disk(1, kind, { of = "scripts" })
      t.eq(append(("new"):rep(10000)), code)
      c:disk(1, "ok")
    end
    t.eq(append "next\n", true)
    c:crash(1, { host = true })
    c:restart(1)
    t.eq(c:node(1):eval "return mk.fs.read 'x'", "old\nnext\n")
  end, { modes = { "sim" } })

  t.it("extra arguments and invalid modes are rejected", function(mode)
    local c <close> = t.cluster { n = 1, mode = mode }
    c:start()
    for _, extra in ipairs {
      "'0600'",
      "{}, 1",
      "{ mod = '600' }",
      "{ mode = 600 }",
      "{ mode = '4755' }",
      "{ mode = '680' }",
    } do
      t.err("rejected", c:node(1):eval("return mk.fs.write('a', 'x', " .. extra .. ")"))
    end
    t.err("rejected", c:node(1):eval "return mk.fs.read('a', 'rb')")
    t.ok(c:node(1):eval "return mk.fs.write('a', 'x', { mode = '0600' })")
  end, { modes = { "sim" } })

  t.it("invalid paths and oversized files are rejected", function(mode)
    local c <close> = t.cluster { n = 1, mode = mode }
    c:start()
    c:wait_leader()
    for _, path in ipairs { "", "..", "a/../b", "./a", "a//b", "a/", "/", ("a"):rep(1025), "a\0b" } do
      t.err("rejected", c:node(1):eval("return mk.fs.read(...)", path))
      t.err("rejected", c:node(1):eval("return mk.fs.remove(...)", path))
    end
    local _, code =
      c:node(1):eval("local d, e = mk.fs.write('a', ('x'):rep((4 << 20) + 1)) return d, e.code")
    t.eq(code, "too_large")
  end, { modes = { "sim", "real" } })
end)

t.describe("a test", function()
  t.it("shares the files of a node with its scripts, even while the node is down", function(mode)
    local c <close> = t.cluster { n = 1, spares = 1, mode = mode }
    local node = c:node(1)
    t.ok(node:write_file("dir/in", "a\0\255"))
    c:start()
    t.ok(node:eval "return mk.fs.write('out', mk.fs.read 'dir/in' .. 'b')")
    c:crash(1, { host = true })
    t.eq(node:read_file "out", "a\0\255b")
    t.err("not_found", c:node(2):read_file "out")
    t.ok(node:write_file("out", ""))
    t.eq(node:read_file "out", "")
    t.ok(node:write_file("out", false))
    t.err("not_found", node:write_file("out", false))
    t.match(select(2, node:read_file "out").message, "^n1: out: no such file$")
    for _, path in ipairs { "", "/", "../a", "a//b", "a/.", ("a"):rep(1025) } do
      t.match(tostring(select(2, pcall(node.read_file, node, path))), "path")
    end
  end, { modes = { "sim", "real" } })

  t.it("can end immediately after a host crash", function(mode)
    -- Closing a cluster reads its logs, so the killed node must have released its data directory.
    for _ = 1, 5 do
      local c <close> = t.cluster { n = 1, mode = mode }
      c:start()
      -- A process frees its memory before its locks, so a large heap delays their release.
      t.ok(c:node(1):eval "ballast = ('x'):rep(16 << 20) return true")
      c:crash(1, { host = true })
    end
  end, { modes = { "real" } })

  t.it("moves a file in a mock, regardless of disk faults", function()
    local c <close> = t.cluster { n = 1 }
    c:program("mv", function(node, argv)
      t.ok(node:write_file(argv[3], t.ok(node:read_file(argv[2]))))
      t.ok(node:write_file(argv[2], false))
    end)
    c:start()
    local node = c:node(1)
    for _, fault in ipairs { "read_fail", "full", "write_fail" } do
      c:disk(1, "ok")
      t.ok(node:eval("return mk.fs.write('/etc/new', ...)", fault))
      c:disk(1, fault, { of = "scripts" })
      t.ok(node:eval "return mk.exec.run { 'mv', '/etc/new', '/etc/conf' }")
      t.eq({ node:read_file "/etc/conf", (node:read_file "/etc/new") }, { fault })
    end
  end, { modes = { "sim" } })

  t.it("keeps what it has seen or written when a crash interrupts a write [slow]", function()
    local c <close> = t.cluster { n = 1 }
    local node = c:node(1)
    for round = 1, 8 do
      c:start()
      c:run_for(2000)
      c:disk(1, "slow", { of = "scripts", ms = 50 })
      local text, path = "round " .. round, round % 2 == 0 and "script" or "test"
      node:eval("mk.task.spawn(mk.fs.write, 'script', ...) mk.task.sleep(10)", text)
      if path == "test" then
        t.ok(node:write_file(path, text))
      end
      t.eq(node:read_file(path), text)
      c:crash(1, { host = true })
      t.eq(node:read_file(path), text)
    end
  end, { modes = { "sim" } })
end)
