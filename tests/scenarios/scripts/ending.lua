-- Gives one function for each kind of leftover to the caller in the setting `caller`. The first
-- call after the command `arm` leaves something behind that runs the program "work CASE", and ends
-- as the setting `ending` says. runtime/endings.lua has the expected outcomes.
local mk = require "moonkeeper"

local LIMIT_MS = mk.config.get "ending" == "timeout" and 2000 or 3600000

local function work(case)
  mk.exec.run({ "work", case }, { check = true })
end

local LEFTOVERS = {
  task = function(fn)
    mk.task.spawn(fn)
  end,
  after = function(fn)
    mk.timer.after(100, fn)
  end,
  every = function(fn)
    mk.timer.every(100, fn)
  end,
  hook = function(fn)
    mk.on("my.late", fn)
  end,
  program = function(_, case)
    mk.exec.spawn { "work", case }
  end,
}

local ENDINGS = {
  value = function()
    return 1
  end,
  ["false"] = function()
    return false
  end,
  ["two values"] = function()
    return true, "exit"
  end,
  ["nil, err"] = function()
    return nil, "broken"
  end,
  ["false, err"] = function()
    return false, "broken"
  end,
  conflict = function()
    return nil, { code = "conflict", message = "broken" }
  end,
  ["lost update"] = function()
    return mk.kv.set("in/1", true, { if_version = 1 })
  end,
  ["repeated write"] = function()
    return mk.kv.set("in/1", true, { if_version = 0 })
  end,
  exists = function()
    return nil, { code = "exists", message = "broken" }
  end,
  ["raised error"] = function()
    error "broken"
  end,
  ["raised conflict"] = function()
    error { code = "conflict", message = "broken" }
  end,
}

local function on_start(fn)
  mk.on("my.start", function()
    mk.task.spawn_daemon(fn)
  end)
end

local function in_block(call)
  return function(case, fn)
    on_start(function()
      local has_returned, result, err = pcall(call, fn, case)
      mk.emit("my.result", { case = case, is_ok = has_returned and (result or not err) and true })
    end)
  end
end

local function in_queue(is_exclusive)
  return function(case, fn)
    local queue = mk.queue "q"
    queue:configure { slots = 20, finish_ms = 1000 }
    queue:define(case, { run = fn, timeout_ms = LIMIT_MS, exclusive = is_exclusive })
    on_start(function()
      assert(queue:submit(case, nil, { idempotency_key = "first" }))
    end)
  end
end

-- The test writes in/1 and in/2. A call has succeeded if the next one is for in/2.
local function deliver(case, key, fn)
  mk.emit("my.delivery", { case = case, key = key })
  return fn()
end

local CALLERS = {
  ["commit hook"] = function(case, fn)
    local opts = { name = case, cmd = "set", timeout_ms = LIMIT_MS }
    mk.on("commit", function(ev)
      return deliver(case, ev.args.key, fn)
    end, opts)
  end,
  subscription = function(case, fn)
    local function handle(changes)
      return deliver(case, changes[1].key, fn)
    end
    mk.kv.subscribe(case, "in/", handle, { batch = 1 })
  end,
  scope = in_block(function(fn)
    return mk.task.scope(fn)
  end),
  map = in_block(function(fn)
    return mk.task.map({ 1 }, 1, fn)
  end),
  with_timeout = in_block(function(fn)
    return mk.task.with_timeout(LIMIT_MS, fn)
  end),
  ["lock.with"] = in_block(function(fn, case)
    return mk.lock.with(case, fn)
  end),
  on_output = in_block(function(fn)
    return mk.exec.run({ "talk" }, { on_output = fn })
  end),
  prepare = function(case, fn)
    local calls = 0
    local function prepare()
      calls = calls + 1
      return fn()
    end
    local function check()
      mk.emit("my.result", { case = case, is_ok = calls == 1 })
      return true
    end
    on_start(function()
      mk.singleton(case, function() end, { prepare = prepare, check = check })
    end)
  end,
  queue = in_queue(false),
  ["exclusive queue"] = in_queue(true),
  timer = function(_, fn)
    on_start(function()
      mk.timer.after(0, fn)
    end)
  end,
  while_leader = function(case, fn)
    on_start(function()
      mk.while_leader(case, fn)
    end)
  end,
  singleton = function(case, fn)
    on_start(function()
      mk.singleton(case, fn)
    end)
  end,
  follow = function(_, fn)
    on_start(function()
      mk.kv.follow("none/", fn)
    end)
  end,
  route = function(case, fn)
    mk.http.route("POST", "/" .. case, function()
      fn()
      return { status = 204 }
    end)
  end,
}

local is_armed = {}

local function register(case, leave)
  is_armed[case] = false
  CALLERS[mk.config.get "caller"](case, function()
    if not is_armed[case] then
      return
    end
    is_armed[case] = false
    leave(function()
      work(case)
    end, case)
    mk.task.sleep(500)
    local ending = ENDINGS[mk.config.get "ending"]
    if ending then
      return ending()
    end
  end)
end

for name, leave in pairs(LEFTOVERS) do
  register(name, leave)
  register("deferred-" .. name, function(fn, case)
    mk.task.defer(function()
      leave(fn, case)
    end)
  end)
end

mk.command("arm", function()
  for case in pairs(is_armed) do
    is_armed[case] = true
  end
end, { help = "Let the next call of each function leave something behind" })

mk.command("emit", function(args)
  mk.emit(args[1])
end, { help = "Emit an event", arguments = "NAME" })
