-- A planned stop neither completes nor fails unfinished work.
local app = require "lib.source_app"
local t = require "moonkeeper.test"

t.requires "sim"

local STOPS = {
  shutdown = function(c)
    c:stop(1)
    c:restart(1)
  end,
  restart = function(c)
    t.ok(c:reload(1, { force = true }))
  end,
}

local function count_notes(c, value)
  local count = 0
  for _, note in ipairs(app.list_notes(c)) do
    count = count + (note == value and 1 or 0)
  end
  return count
end

-- `begin` causes one call, and `check` examines the record of a call that has not failed.
local CALLERS = {
  ["a queued function"] = {
    "mk.queue('q'):configure { finish_ms = 1000 } mk.queue('q'):define('job', fn)",
    begin = function(c)
      return t.ok(c:propose("mk.jobs", "submit", { queue = "q", kind = "job" })).id
    end,
    check = function(c, id)
      t.eq(t.ok(c:query("mk.jobs", "run", { queue = "q", id = id })).state, "done")
    end,
  },
  ["a commit hook"] = {
    [[mk.on("commit", function(ev)
      if ev.args.key == "k" then return fn() end
    end, { name = "h", cmd = "set" })]],
    check = function(c)
      local source = 'return require("moonkeeper.core").request("hooks", "n1")'
      for _, hook in ipairs(c:node(1):eval(source)) do
        t.eq(hook.errors, 0)
      end
    end,
  },
  ["a subscription"] = { "mk.kv.subscribe('s', 'k', fn)", check = function() end },
}

-- Returns the number of calls. The program fails if it is stopped, and the first one exits with
-- `code`.
local function count_calls(caller, stop, body, code)
  local source = [[
    local function send() return mk.exec.run({ "send" }, { check = true }) end
    local function fn() note "call" %s end
    %s]]
  local first = { run_ms = 3000, code = code }
  local c <close> = app.start(source:format(body, caller[1]), { send = first })
  local id = caller.begin and caller.begin(c)
    or t.ok(c:propose("kv", "set", { key = "k", value = 1 }))
  c:run_for(500)
  c:program("send", { run_ms = 10 })
  stop(c)
  c:run_for(8000)
  caller.check(c, id)
  return count_notes(c, "call")
end

local UNFINISHED = {
  ["ignores the result of lock.with"] = "mk.lock.with('l', send)",
  ["asserts it"] = "assert(mk.lock.with('l', send))",
  ["returns it"] = "return mk.lock.with('l', send)",
  ["catches its error"] = "pcall(mk.lock.with, 'l', send)",
  ["asserts it in a child"] = "mk.task.spawn(function() assert(mk.lock.with('l', send)) end)",
  ["waits for the lock"] = [[
    mk.task.spawn_daemon(mk.lock.with, "l", send)
    mk.task.sleep(50)
    pcall(mk.lock.with, "l", send)]],
  ["catches the cancellation within the lock"] = "mk.lock.with('l', function() pcall(send) end)",
  ["returns its cancellation from the lock"] = "mk.lock.with('l', function() return pcall(send) end)",
}

for caller_name, caller in pairs(CALLERS) do
  for stop_name, stop in pairs(STOPS) do
    for name, body in pairs(UNFINISHED) do
      t.it(("a %s repeats %s that %s [slow]"):format(stop_name, caller_name, name), function()
        t.eq(count_calls(caller, stop, body), 2)
      end)
    end
  end
end

for stop_name, stop in pairs(STOPS) do
  local QUEUE = CALLERS["a queued function"]
  local DEFERRING_CHILD = "mk.task.spawn(function() mk.task.defer(send) end) mk.task.sleep(10)"

  t.it(("a %s repeats a run that returns its cancellation"):format(stop_name), function()
    t.eq(
      count_calls(QUEUE, stop, "local ok, err = pcall(send) if not ok then return nil, err end"),
      2
    )
  end)

  t.it(
    ("a %s repeats a run that ignores the cancellation of a child [slow]"):format(stop_name),
    function()
      t.eq(count_calls(QUEUE, stop, "mk.task.spawn(pcall, send)"), 2)
    end
  )

  t.it(
    ("a %s repeats a run only if a child's deferred function fails [slow]"):format(stop_name),
    function()
      t.eq(count_calls(QUEUE, stop, DEFERRING_CHILD, 1), 2)
      t.eq(count_calls(QUEUE, stop, DEFERRING_CHILD, 0), 1)
    end
  )

  t.it(
    ("a %s does not repeat a run that catches its cancellation [slow]"):format(stop_name),
    function()
      t.eq(count_calls(QUEUE, stop, "pcall(send)"), 1)
    end
  )
end

t.it("a shutdown does not repeat a run whose lock.with has ended by itself [slow]", function()
  for _, body in ipairs {
    "mk.lock.with('l', { stop_on_shutdown = false }, function() mk.task.sleep(800) end)",
    "mk.lock.with('l', { stop_on_shutdown = false }, function() mk.task.sleep(800) return nil, 'no' end)",
    "mk.task.spawn_daemon(mk.lock.with, 'l', { stop_on_shutdown = false }, send) mk.task.sleep(50) "
      .. "mk.lock.with('l', { timeout_ms = 700 }, send)",
  } do
    t.eq(count_calls(CALLERS["a queued function"], STOPS.shutdown, body), 1, body)
  end
end)
