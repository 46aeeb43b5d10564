-- The parts from which scripts.lua builds scripts. Each part is a correct use of the documented
-- API, and none discards an error.
--
-- A script is a chain of functions. Each receives `arg`, which is a holder or the key to deliver,
-- and returns true unless it fails. Most parts are the body of one such function:
--
--   $next        is the next function of the chain;
--   $check CALL  is one of CHECKS, which passes on a failure of the call;
--   $(A|B)       is A or B;
--   $ms          is a short time.

---@class generated.Part
---@field [1] string Template.
---@field needs string? Trait that an enclosing part must give.
---@field gives table<string, true>? Traits; see below.
---@field interrupts boolean? True if the part may stop a healthy program in a tolerated stall.
---@field fails_at_once boolean? True if the work fails when $next returns, which cancels its children.
---@field is_detached boolean? True if the part returns before it has called $next.
---@field is_late boolean? True if the part calls $next so late that one of ENDINGS can come first.
---@field poke fun(node: t.Node, key: string)? Causes a call, if a write under "in/" does not.

-- The traits:
--   task        the work is a task, which waits for its children and runs its deferred functions
--               when the chain returns;
--   timers      timers belong to the work;
--   callbacks   the programs of callbacks run under the leases of the work;
--   holder      holder:release() stops the work;
--   fence       the work is among the holders that fence a write;
--   cleanup     cleanup commands finish before the next holder starts;
--   lock        the lock "work" is released when it is not needed;
--   every_node  each node must deliver each change.
local parts = {}

local function submit(node, key)
  node:propose("mk.jobs", "submit", { queue = "jobs", kind = "job", args = key })
end

local function submit_with_key(node, key)
  node:propose(
    "mk.jobs",
    "submit",
    { queue = "jobs", kind = "job", args = key, concurrency_key = "one" }
  )
end

-- The idempotency key allows only one task, whose attempts must not overlap.
local function submit_once(options)
  return function(node)
    local args = { queue = "jobs", kind = "job", key = "once", retries = options.retries }
    node:propose("mk.jobs", "submit", args)
  end
end

parts.RETURN_CHECK = "local ok, err = %s\nif not ok then return $(nil|nil|ok|false), err end"
parts.CHECKS = {
  "assert(%s)",
  "assert(%s)",
  parts.RETURN_CHECK,
  "local ok, err = %s\nif not ok then error(err) end",
}

-- ---- tasks --------------------------------------------------------------------------------------

parts.HELPERS = {
  { "$check $next(arg)" },
  { "$check mk.task.scope($next, arg)" },
  { "$check mk.task.with_timeout(3600000, $next, arg)" },
  { "$check mk.task.map({ 1 }, $(1|4), function() return $next(arg) end)" },
  { "$check mk.task.spawn($next, arg):join()" },
  { "$check $(pcall|mk.task.try)(function() assert($next(arg)) end)" },
  { "$check coroutine.wrap($next)(arg)" },
  { "mk.task.spawn(function() assert($next(arg)) end):wait()" },
  { "mk.task.scope(mk.task.spawn, function() assert($next(arg)) end)" },
  { "mk.task.scope(mk.timer.after, 0, function() return $next(arg) end)" },
  {
    [[
    local results = mk.task.channel(2)
    mk.task.spawn(function()
      mk.task.defer(function() results:send { false, "canceled" } end) -- read only if it comes first
      results:send { mk.task.try(function() assert($next(arg)) end) }
    end)
    $check table.unpack((results:recv()))]],
  },
  {
    [[
    local done = mk.task.event()
    mk.task.spawn(function()
      mk.task.defer(function() done:set() end)
      assert($next(arg))
    end)
    done:wait()]],
  },
  { "$check mk.task.with_timeout(3600000, mk.task.spawn, function() assert($next(arg)) end)" },
  {
    "$check mk.task.map({ 1 }, 1, function() mk.task.spawn(function() assert($next(arg)) end) end)",
  },
  {
    [[
    local _, _, errors = mk.task.map({ false, true }, 1, function(is_last)
      if is_last then return $next(arg) end
      mk.task.current():cancel()
      mk.task.sleep(1)
    end)
    $check not errors[2], errors[2] ]],
  },
  {
    [[
    local function work() assert($next(arg)) end
    local function defer_work() mk.task.defer(function() mk.task.spawn(work) end) return true end
    $check $(mk.task.scope(defer_work)|mk.task.with_timeout(3600000, defer_work))]],
  },
  { 'mk.exec.run({ "talk" }, { on_output = function() return $next(arg) end })' },
  {
    '$check assert(mk.exec.spawn({ "talk" }, { on_output = function() return $next(arg) end })):wait()',
    needs = "task",
  },
  { "mk.task.spawn(function() assert($next(arg)) end)", needs = "task", is_detached = true },
  { "mk.task.defer(function() assert($next(arg)) end)", needs = "task", interrupts = true },
  {
    "mk.timer.after(0, function() return $next(arg) end)",
    needs = "timers",
    interrupts = true,
    is_detached = true,
  },
}

local function from_callback(template)
  return { template, needs = "callbacks", gives = { task = true }, interrupts = true }
end

-- Ways to call the chain from a callback that the work registers, and that may outlive it.
parts.REGISTRATIONS = {
  { "$check $next(arg)" },
  from_callback [[
mk.health.monitor($(|coroutine.wrap)(function() assert($next()) end), { interval_ms = 1000 })
mk.task.sleep(9000)]],
  from_callback [[
local event = "my." .. mk.time.now_ms()
mk.on(event, $next)
mk.emit(event)
mk.task.sleep(9000)]],
  from_callback 'mk.exec.run({ "server" }, { stdout = "$(log|capture)", on_output = $next })',
  from_callback 'mk.exec.run({ "server" }, { on_output = coroutine.wrap($next) })',
  {
    "mk.timer.every(500, function() return $next() end)\nmk.task.sleep(9000)",
    needs = "timers",
    gives = { task = true },
    interrupts = true,
    is_late = true,
  },
}

-- Ways to end while a program may be running.
parts.ENDINGS = {
  { "mk.task.spawn(function() assert($next(arg)) end)\nmk.task.sleep($ms)" },
  { "$check mk.task.with_timeout($ms, $next, arg)" },
  { "$check mk.task.spawn($next, arg):join($ms)" },
  { "local task = mk.task.spawn($next, arg)\nmk.task.sleep($ms)\ntask:cancel()$(| task:wait())" },
  { 'mk.task.spawn($next, arg)\nmk.task.sleep($ms)\n$check nil, "planted"' },
  { '$check $next(arg)\n$check nil, "planted"', fails_at_once = true },
  { 'mk.task.spawn(function() mk.task.sleep($ms) error "planted" end)\n$check $next(arg)' },
  {
    [[
    local task = mk.task.current()
    mk.task.spawn(function() mk.task.sleep($ms) task:cancel() end)
    $check $next(arg)]],
  },
  { "mk.task.spawn($next, arg)\nmk.task.sleep($ms)\n$check arg:release()", needs = "holder" },
}

-- ---- exclusive programs -------------------------------------------------------------------------

-- Top-level code that calls the chain, but does not make it exclusive.
parts.CALLBACKS = {
  { "mk.timer.every(1000, $next)" },
  { "mk.timer.after($ms, $next)" },
  { "mk.task.$(spawn|spawn_daemon)($next)" },
  { "mk.task.spawn(function() while true do mk.task.try($next) mk.task.sleep(500) end end)" },
  { 'mk.task.spawn(function() for _ in mk.kv.watch "in/" do mk.task.try($next) end end)' },
  { 'mk.task.spawn(mk.kv.follow, "in/", $next)' },
  { "mk.health.monitor(function() assert($next()) return {} end, { interval_ms = 1000 })" },
  { 'mk.singleton("outer-" .. mk.info().id, $next)' },
  { 'mk.singleton("outer", function() end, { prepare = $next, check = mk.info })' },
  { 'mk.singleton("outer", function() end, { check = $next })', interrupts = true },
  { 'mk.while_leader("outer", $next)', interrupts = true },
  { 'mk.kv.subscribe("outer", "in/", $next)', interrupts = true },
  { 'mk.on("$(leader_elected|leader_ready|step_down|term_change)", $next)', interrupts = true },
  { 'mk.on("commit", $next, { cmd = "set"$(|, timeout_ms = 3000) })', interrupts = true },
  {
    'mk.on("my.tick", $next)\nmk.timer.every(1000, function() mk.emit("my.tick", {}) end)',
    interrupts = true,
  },
  {
    [[
    mk.cluster.handle("run", $next)
    mk.timer.every(3000, function() return mk.cluster.call("n" .. math.random(3), "run") end)]],
    interrupts = true,
  },
  { 'mk.queue("jobs"):define("job", $next)', poke = submit },
  {
    'mk.command("run", $next, { help = "Run the work" })',
    interrupts = true,
    poke = function(node)
      node:call("app", "run")
    end,
  },
  {
    'mk.http.route("POST", "/run", function() assert($next()) return { status = 204 } end)',
    interrupts = true,
    poke = function(node)
      node:http("POST", "/run")
    end,
  },
}

local function to_set(traits)
  local set = {}
  for trait in traits:gmatch "%S+" do
    set[trait] = true
  end
  return set
end

local WITH = to_set "lock task timers callbacks holder fence cleanup"

local ACQUIRED = to_set "lock fence"

local function hold(call)
  return { ("local lock <close> = assert(%s)\n$check $next(lock)"):format(call), gives = ACQUIRED }
end

parts.LOCKS = {
  { '$check mk.lock.with("work", $next)', gives = WITH },
  { '$check mk.lock.with("work", { timeout_ms = $(500|8000) }, $next)', gives = WITH },
  { '$check mk.lock.with("work", { ttl_ms = 6000 }, $next)', gives = WITH, interrupts = true },
  {
    '$check mk.lock.with(mk.info().id, function() return mk.lock.with("work", $next) end)',
    gives = WITH,
  },
  {
    '$check mk.lock.with("work", function() return mk.lock.with(mk.info().id, $next) end)',
    gives = WITH,
  },
  hold 'mk.lock.acquire "work"',
  hold 'mk.lock.acquire("work", { timeout_ms = $(500|8000) })',
  hold 'mk.task.with_timeout($(500|8000), mk.lock.acquire, "work")',
  hold '$(mk.task.scope(mk.lock.acquire, "work")|mk.task.spawn(mk.lock.acquire, "work"):join())',
  hold 'assert(mk.task.map({ "work" }, 1, function(name) return mk.lock.acquire(name) end))[1]',
  {
    'local lock <close> = assert(mk.lock.acquire("work", { ttl_ms = 6000 }))\n$check $next(lock)',
    gives = ACQUIRED,
    interrupts = true,
  },
  {
    [[
    local lock <close> = assert(mk.lock.acquire "work")
    local inner <close> = assert(mk.lock.acquire(mk.info().id))
    $check $next(lock)]],
    gives = ACQUIRED,
  },
  {
    [[
    local lock <close> = assert(mk.lock.acquire "work")
    $check mk.lock.with(mk.info().id, $next)]],
    gives = ACQUIRED,
  },
  { 'local lock = assert(mk.lock.acquire "work")\n$check $next(lock)', gives = { fence = true } },
}

-- Locks within exclusive work. They exclude no other host, so only the enclosing work does.
parts.INNER_LOCKS = {
  {
    "$check mk.lock.with(mk.info().id, $next)",
    gives = to_set "task timers callbacks holder fence cleanup",
  },
  { "local lock <close> = assert(mk.lock.acquire(mk.info().id))\n$check $next(arg)" },
}

local SINGLETON = to_set "timers callbacks holder fence cleanup"
local LEADER = to_set "task timers callbacks holder fence cleanup"
local ATTEMPT = to_set "task timers callbacks fence cleanup"

local function define_kind(options, poke)
  local template = 'mk.queue("jobs"):define("job", { run = function() return $next() end, %s })'
  return { template:format(options), gives = ATTEMPT, poke = poke }
end

-- Top-level code that calls the chain exclusively.
parts.EXCLUSIVE_CALLBACKS = {
  { 'mk.singleton("work", $next)', gives = SINGLETON },
  {
    'mk.singleton("work", $next, { $(grace_ms = 100|grace_ms = 9000|restart_in_place = true) })',
    gives = SINGLETON,
  },
  { 'mk.singleton("work", $next, { check = function() return true end })', gives = SINGLETON },
  {
    'mk.singleton("work", $next, { $(ttl_ms = 10000|prefer = { "n2", "n1" }) })',
    gives = SINGLETON,
    interrupts = true,
  },
  {
    'mk.while_leader("work", $next, { $(|grace_ms = 100|grace_ms = 9000|on_error = "step_down") })',
    gives = LEADER,
    interrupts = true,
  },
  {
    'mk.kv.subscribe("work", "in/", function(_, lead) return $next(lead) end)',
    gives = LEADER,
    interrupts = true,
  },
  define_kind("concurrency = 1, retries = $(0|5)$(|, exclusive = true)", submit),
  define_kind("retries = $(0|5)$(|, exclusive = false)", submit_with_key),
  define_kind("retries = 5", submit_once {}),
  define_kind("", submit_once { retries = 5 }),
}

local function run_with_requests(request)
  local template = [[
    local process = assert(mk.exec.spawn { "work" })
    while not process:wait($(200|1000)) do
      %s
    end]]
  return { template:format(request) }
end

-- The value of each key is the number of keys before it, unless a write is applied late.
local function run_with_appends(options)
  local template = [[
    local process = assert(mk.exec.spawn { "work" })
    local count = assert(mk.kv.count "count/")
    repeat
      $check mk.kv.create("count/", count%s)
      count = count + 1
    until process:wait(200)]]
  return { template:format(options), needs = "fence" }
end

parts.PROGRAMS = {
  { 'mk.exec.run({ "work" }, { check = true$(|, stop_ms = 100|, stop_ms = 30000) })' },
  { '$check assert(mk.exec.spawn { "work" }):wait()' },
  { '$check os.execute "work"' },
  { 'local pipe = assert(io.popen "work")\npipe:read "a"\n$check pipe:close()' },
  {
    'mk.exec.defer { "clean" }\nmk.exec.run({ "work", "container" }, { check = true })',
    needs = "cleanup",
  },
  {
    'mk.task.defer(function() assert(os.execute "work") end)\n$check os.execute "work"',
    needs = "holder",
  },
  run_with_requests '$check mk.kv.set("position", 1$(|, { fence = arg }))',
  run_with_appends "",
  run_with_appends ", { timeout_ms = 60000 }",
  run_with_appends ", { timeout_ms = 60000$(|, fence = arg) }",
  run_with_requests '$check mk.kv.txn({ { op = "delete", key = "position" } }, { fence = arg })',
  run_with_requests '$check $(mk.kv.list "in/"|mk.kv.count "in/"|mk.raft.barrier()|mk.cluster.labels())',
  run_with_requests '$check mk.lock.with("step", function() return true end)',
  run_with_requests "$check assert(mk.lease.grant(60000)):revoke()",
  { 'mk.exec.run({ "work" }, { check = true, timeout_ms = $ms })', interrupts = true },
  { '$check assert(mk.exec.spawn { "work" }):wait($ms)', interrupts = true },
  {
    '$check $(mk.exec.spawn { "work" }|io.popen "work")$(|\nmk.task.sleep($ms))',
    interrupts = true,
  },
  {
    'local process = assert(mk.exec.spawn { "work" })\nprocess:wait($ms)\nprocess:$(stop()|kill "TERM")',
    interrupts = true,
  },
}

-- ---- delivery -----------------------------------------------------------------------------------

local EVERY_NODE = { task = true, every_node = true }
local SUBSCRIPTION = { task = true, timers = true }

-- Top-level code that calls the chain for each key that is written under "in/".
parts.CONSUMERS = {
  {
    [[
    mk.kv.subscribe("out", "in/", function(changes)
      for _, change in ipairs(changes) do
        $($check $next(change.key)|mk.task.spawn(function() assert($next(change.key)) end))
      end
    end, { batch = $(1|100) })]],
    gives = SUBSCRIPTION,
  },
  {
    [[
    mk.kv.subscribe("out", "in/", function(changes)
      $check mk.task.map(changes, 4, function(change) return $next(change.key) end)
    end)]],
    gives = SUBSCRIPTION,
  },
  {
    [[
    mk.kv.subscribe("out", "in/", function(changes)
      local ok, err = $next(changes[1].key)
      if not ok then return mk.kv.retry(err) end
    end, { batch = 1 })]],
    gives = SUBSCRIPTION,
  },
  {
    [[
    mk.on("commit", function(ev)
      $(return $next(ev.args.key)|mk.task.spawn(function() assert($next(ev.args.key)) end))
    end, { name = "out", machine = "kv", cmd = "set" })]],
    gives = EVERY_NODE,
  },
  {
    [[
    mk.on("commit", function(events)
      $check mk.task.map(events, 4, function(ev) return $next(ev.args.key) end)
    end, { name = "out", machine = "kv", cmd = "set", batch = 10 })]],
    gives = EVERY_NODE,
  },
  {
    [[
    mk.task.spawn(mk.kv.follow, "in/", function(name)
      if name then return $next("in/" .. name) end
    end)]],
    gives = { every_node = true },
  },
  {
    [[
    mk.$(singleton|while_leader)("out", function()
      mk.kv.follow("in/", function(name)
        if name then return $next("in/" .. name) end
      end)
    end)]],
  },
  {
    [[
    local queue = mk.queue "jobs"
    queue:define("job", { run = $next, retries = 100, retry_max_ms = 4000, exclusive = $(true|false) })
    mk.kv.subscribe("out", "in/", function(changes)
      return queue:submit("job", changes[1].key, { idempotency_key = changes[1].id })
    end, { batch = 1 })]],
    gives = { task = true, timers = true },
  },
  {
    [[
    mk.kv.subscribe("out", "in/", function(changes)
      for _, change in ipairs(changes) do
        $check $next(change.key)
        if math.random(2) == 1 then
          return $(nil, { code = "exists" }|mk.kv.delete(change.key, { if_version = 0 }))
        end
      end
    end)]],
    gives = SUBSCRIPTION,
  },
  {
    [[
    mk.kv.subscribe("out", "in/", function(changes)
      if math.random(3) == 1 then return mk.kv.delete(changes[1].key, { if_version = 1 }) end
      return $next(changes[1].key)
    end, { batch = 1 })]],
    gives = SUBSCRIPTION,
  },
  {
    [[
    mk.on("commit", function(events)
      for _, ev in ipairs(events) do
        $check $next(ev.args.key)
        if math.random(2) == 1 then return nil, { code = "conflict" } end
      end
    end, { name = "out", machine = "kv", cmd = "set", batch = 10 })]],
    gives = EVERY_NODE,
  },
}

-- Ways to limit a delivery.
parts.LIMITS = {
  { "$check mk.task.with_timeout(3000, $next, arg)", gives = { task = true } },
  { "$check mk.task.spawn($next, arg):join(3000)" },
  {
    '$check mk.lock.with("send", function() return $next(arg) end)',
    gives = { task = true, timers = true },
  },
}

parts.SENDERS = {
  { 'mk.http.post("http://receiver/", { body = arg, check = true })' },
  {
    [[
    local response, failure = mk.http.post("http://receiver/", { body = arg, timeout_ms = 2000 })
    $check response and response.status == 200, failure or "refused"]],
  },
  { 'mk.exec.run({ "send", arg }, { check = true, timeout_ms = 5000 })' },
  {
    [[
    local status, failure = assert(mk.exec.spawn { "send", arg }):wait(5000)
    $check status and status.code == 0, failure or "refused"]],
  },
}

return parts
