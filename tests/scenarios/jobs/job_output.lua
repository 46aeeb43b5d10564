-- The files in which a node keeps the output of attempts. tests/real/jobs/job_logs.py tests the
-- subcommands.
local t = require "moonkeeper.test"
local tasks = require "lib.tasks"

t.requires "sim"

local KIB, MIB = 1 << 10, 1 << 20

-- Runs on the node. read() describes the available output as "FROM-TO" ranges.
local PRELUDE = [[
  local output = require "moonkeeper.queue.output"
  output.tested = output.tested
    or output.start { name = "q", options = { output_bytes = %d, tail_bytes = 100 },
      store = { loop = function() end }, watch = function() end }
  local store = output.tested
  local function open(kind, token) return store:open { kind = kind, id = "1", token = token } end
  local function run(kind, token, bytes, has_succeeded)
    local log = open(kind, token)
    for at = 0, bytes - 1, 65536 do log:write(("x"):rep(math.min(65536, bytes - at))) end
    log:close(has_succeeded)
  end
  local function read(kind, token)
    local text, offset = "0", 0
    repeat
      local reply, err = store:read { kind = kind, id = "1", token = token, offset = offset }
      if err then return err.code end
      if reply.offset > offset then text = text .. "-" .. offset .. " " .. reply.offset end
      offset = reply.offset + #reply.data
    until reply.data == ""
    return text .. "-" .. offset
  end
  local function usage()
    local files, bytes = mk.fs.list(store.dir) or {}, 0
    for _, file in ipairs(files) do bytes = bytes + mk.fs.stat(store.dir .. "/" .. file).size end
    return bytes, #files
  end
]]

-- Returns a cluster, and a function that evaluates code on its node and waits for the writes.
local function start(max_bytes)
  local c = t.cluster { n = 1 }
  c:start()
  c:wait_leader()
  return c,
    function(source)
      local results = { c:node(1):eval(PRELUDE:format(max_bytes or 128 * MIB) .. source) }
      c:run_for(2000)
      return table.unpack(results)
    end
end

local function find_warning(c)
  for _, problem in ipairs(c:node(1):status().problems) do
    if problem.cause:find "cannot save the output" then
      return problem.cause
    end
  end
end

t.it("only a quick success with short output has no file", function()
  local c <close>, eval = start()
  eval "run('a', 1, 100, true)"
  t.eq({ eval "return usage()" }, { 0, 0 })
  eval "run('a', 2, 101, true) run('a', 3, 5, false) run('a', 4, 0, false)"
  t.eq(eval "open('a', 5):write 'running' return read('a', 5)", "0-7")
  c:restart(1)
  t.eq({
    eval "return read('a', 1), read('a', 2), read('a', 3), read('a', 4), read('a', 5), read('b', 2)",
  }, { "not_found", "0-101", "0-5", "0-0", "0-7", "not_found" })
end)

t.it("a long attempt keeps its beginning and its end", function()
  local c <close>, eval = start()
  eval "run('a', 1, 6 << 20, true)"
  c:restart(1)
  t.eq(eval "return read('a', 1)", ("0-%d %d-%d"):format(128 * KIB, 2 * MIB + 128 * KIB, 6 * MIB))
  t.eq(eval "return usage()", 4 * MIB)
end)

t.it(
  "frequent successes displace neither failures nor other kinds, also after a restart",
  function()
    local c <close>, eval = start(MIB)
    eval "run('rare', 1, 9000, true) run('a', 2, 9000, false) for i = 3, 20 do run('a', i, 50000, true) end"
    c:restart(1)
    eval "for i = 21, 50 do run('a', i, 50000, true) end"
    t.le(eval "return usage()", MIB)
    t.eq(
      { eval "return read('rare', 1), read('a', 2), read('a', 21), read('a', 50)" },
      { "0-9000", "0-9000", "not_found", "0-50000" }
    )
  end
)

t.it("a burst from many programs is saved completely [slow]", function()
  local _ <close>, eval = start()
  eval "mk.task.scope(function() for i = 1, 224 do mk.task.spawn(run, 'a', i, 30000, true) end end)"
  t.eq(eval "return usage()", 224 * 30000)
end)

t.it("a hung disk costs a bounded delay and bounded memory, and is reported [slow]", function()
  local c <close>, eval = start()
  c:disk(1, "stall", { of = "scripts", ms = 20000 })
  local delay_ms, heap_kib = eval [[
    local start_ms = mk.time.now_ms()
    mk.task.scope(function() for i = 1, 224 do mk.task.spawn(run, 'a', i, 200000, false) end end)
    collectgarbage()
    return mk.time.now_ms() - start_ms, collectgarbage "count"
  ]]
  t.le(delay_ms, 1100)
  t.le(heap_kib * KIB, 5 * MIB)
  t.match(find_warning(c), "does not keep up")
  t.eq(eval "return read('a', 1)", "busy")
  c:run_until(function()
    return not find_warning(c)
  end, 30000)
end)

t.it("a full disk leaves a gap, and is reported", function()
  local c <close>, eval = start()
  eval "store.log = open('a', 1) store.log:write(('x'):rep(200))"
  c:disk(1, "full", { of = "scripts" })
  eval "store.log:write(('x'):rep(20000))"
  t.ok(find_warning(c))
  c:disk(1, "ok")
  eval "store.log:write 'x' store.log:close(true)"
  t.eq({ eval "return read('a', 1)", find_warning(c) }, { "0-200 20200-20201" })
  c:disk(1, "full", { of = "scripts" })
  eval "store.log = open('a', 2) store.log:write(('x'):rep(20000))"
  c:disk(1, "ok")
  eval "store.log:close(false)"
  t.eq(eval "return read('a', 2)", "0-0 20000-20000")
end)

t.it("the warning ends with the disk's failure, even without further output", function()
  local c <close>, eval = start()
  c:inject { fault = "host_error", call = "fs.append", point = "before", for_ms = 15000 }
  eval "run('a', 1, 101, true)"
  c:run_for(10000)
  t.ok(find_warning(c))
  c:run_for(10000)
  t.eq({ find_warning(c), eval "return usage()" }, { nil, 0, 0 })
end)

t.describe("output that waits for the disk", function()
  local OUTPUT = ("0123456789\n"):rep(20000)

  -- Returns a cluster, and a task that has finished long before its output has been written.
  local function finish_task(fault, ms)
    local c = tasks.cluster("sim", {}, { n = 1 })
    c:program("greets", { run_ms = 10, stdout = OUTPUT })
    tasks.start(c)
    c:disk(1, fault, { of = "scripts", ms = ms })
    local id = tasks.submit(c, { kind = "greet" })
    tasks.wait(c, id, "done")
    return c, id
  end

  local function assert_complete(c, id)
    tasks.wait_workers(c)
    local body = t.ok(c:node(1):http("GET", "/queues/tasks/" .. id .. "/output")).body
    t.eq(#body, #OUTPUT)
    t.ok(body == OUTPUT)
  end

  t.it("survives a shutdown", function()
    local c <close>, id = finish_task("slow", 100)
    c:stop(1)
    c:restart(1)
    assert_complete(c, id)
  end)

  -- The restart interrupts the listing of the files, the first append, and later ones.
  for delay_ms = 0, 600, 150 do
    t.it(("survives a restart of the app after %d ms"):format(delay_ms), function()
      local c <close>, id = finish_task("slow", 100)
      c:run_for(delay_ms)
      t.ok(c:reload(1, { force = true }))
      assert_complete(c, id)
    end)
  end

  t.it("delays a shutdown only briefly if the disk hangs", function()
    local c <close> = finish_task("stall", 60000)
    local start_ms = c:now_ms()
    c:stop(1)
    t.le(c:now_ms() - start_ms, 4000)
  end)
end)

t.describe("deletion [slow]", function()
  local function deploy(c, name)
    local config = { prefix = name, kinds = { a = { argv = { "fails" }, nodes = { "n3" } } } }
    t.ok(c:deploy(name, "bundled:tasks", { config = config, trial_ms = 200 }))
  end

  local function fail_task(c, queue)
    local id = t.ok(c:propose("mk.jobs", "submit", { queue = queue, kind = "a" })).id
    c:run_for(2000)
    return id
  end

  -- Each failed attempt has two files.
  local function count_attempts(c)
    c:run_for(5000)
    return c:node(3):eval [[
      local count = 0
      for _, dir in ipairs(mk.fs.list ".mk-output" or {}) do
        count = count + #(mk.fs.list(".mk-output/" .. dir) or {})
      end
      return count // 2]]
  end

  local function start_cluster()
    local c = t.cluster { n = 3 }
    c:program("fails", { run_ms = 10, code = 1, stdout = "private" })
    c:start()
    deploy(c, "tasks")
    return c
  end

  t.it("follows the purge of a task, also on a node that was down", function()
    local c <close> = start_cluster()
    local first, second = fail_task(c, "tasks"), fail_task(c, "tasks")
    fail_task(c, "tasks")
    t.ok(tasks.command(c, "purge", { id = first }))
    t.eq(count_attempts(c), 2)
    c:crash(3)
    c:run_for(5000)
    t.ok(tasks.command(c, "purge", { id = second }))
    c:restart(3)
    t.eq(count_attempts(c), 1)
  end)

  t.it("follows the purge of an app, but not its removal", function()
    local c <close> = start_cluster()
    deploy(c, "tasks2")
    deploy(c, "tasks3")
    for _, queue in ipairs { "tasks", "tasks2", "tasks3" } do
      fail_task(c, queue)
    end
    t.ok(c:propose("mk.apps", "remove", { name = "tasks", keep = true }))
    t.eq(count_attempts(c), 3)
    t.ok(c:propose("mk.apps", "remove", { name = "tasks2" }))
    t.eq(count_attempts(c), 2)
    c:crash(3)
    c:run_for(5000)
    t.ok(c:propose("mk.apps", "remove", { name = "tasks" }))
    c:restart(3)
    t.eq(count_attempts(c), 1)
  end)
end)
