-- The programs and tasks under a lock that mk.lock.acquire has returned.
local t = require "moonkeeper.test"

t.requires "sim"

local TTL_MS = 1000
local PRELUDE = ([[
  local task = mk.task
  local function acquire(name) return assert(mk.lock.acquire(name or "l", { ttl_ms = %d })) end
  local function work() return mk.exec.run { "work" } end
  local function start_work() return assert(mk.exec.spawn { "work" }) end
  local function idle() task.event():wait() end
]]):format(TTL_MS)

local function start_cluster(n)
  local c = t.cluster { n = n }
  c:program("work", { stop_ms = 500 })
  c:program("step", { run_ms = 300 })
  c:program "rival"
  c:start()
  return c, c:node(c:wait_leader().id % n + 1)
end

local function eval(node, code)
  return t.ok(node:eval(PRELUDE .. code))
end

local function spawn(node, body)
  eval(node, ("task.spawn(function() %s end) return true"):format(body))
end

local function wait_for_program(c, name)
  return c:run_until(function()
    return c:programs(name)[1]
  end, 5000, name .. " starts")
end

local function start_rival(c)
  spawn(c:leader(), "mk.lock.with('l', function() mk.exec.run { 'rival' } end)")
end

local function expect_rival_after_work(c)
  local rival = wait_for_program(c, "rival")
  local ended_ms = t.ok(c:programs("work")[1].ended_ms, "the work has ended")
  t.le(ended_ms, rival.started_ms)
  return rival.started_ms - ended_ms
end

-- Checks that the work keeps its lock for longer than the TTL, and ends with it in a partition.
local function expect_exclusive_work(c, node)
  wait_for_program(c, "work")
  start_rival(c)
  c:run_for(2 * TTL_MS)
  t.eq(c:programs "rival", {}, "the lock is renewed")
  t.eq(c:programs("work")[1].ended_ms, nil)
  c:isolate(node.id)
  expect_rival_after_work(c)
end

t.describe("a program ends before its lock expires", function()
  for _, case in ipairs {
    { "with <close>", "local _ <close> = acquire() work()" },
    { "from with_timeout", "task.with_timeout(500, acquire) work()" },
    { "after the block [slow]", "do local _ <close> = acquire() start_work() end idle()" },
    { "in a child [slow]", "acquire() task.spawn(task.map, { 1 }, 1, work)" },
    {
      "in a child that starts late [slow]",
      "local _ <close> = acquire() task.spawn(task.scope, work)",
    },
    { "in the timer of a scope [slow]", "acquire() task.scope(mk.timer.after, 0, work)" },
    {
      "in a repeating timer [slow]",
      "local _ <close> = acquire() mk.timer.every(100, function() work() end) idle()",
    },
    {
      "in a timer that outlasts the block [slow]",
      "local _ <close> = acquire() mk.timer.after(0, work) task.sleep(100)",
    },
    { "in a timer that outlasts the task [slow]", "acquire() mk.timer.after(1500, work)" },
    { "around lock.with [slow]", "acquire() mk.lock.with('m', work)" },
    { "in a singleton [slow]", "mk.singleton('s', function() acquire() work() end)" },
    {
      "among many locks [slow]",
      "acquire() for i = 1, 20 do mk.lock.acquire('m' .. i) end work()",
    },
    {
      "after another release [slow]",
      "acquire() local m = acquire 'm' start_work() m:release() idle()",
    },
    { "from a scope [slow]", "task.scope(function() return { lock = acquire() } end) work()" },
    { "from lock.with [slow]", "mk.lock.with('m', function() return acquire() end) work()" },
    {
      "from a join [slow]",
      "local child = task.spawn(acquire) task.sleep(500) child:join() work()",
    },
    {
      "from a map with a slow call [slow]",
      "task.map({ 'l', 'm' }, 2, function(l, i) task.sleep(1500 * (i - 1)) return acquire(l) end) work()",
    },
    {
      "from a channel [slow]",
      "local ch = task.channel() task.spawn(function() ch:send(acquire()) end) ch:recv() work()",
    },
    {
      "from an argument",
      "task.with_timeout(500, function(self) self.lock = acquire() end, {}) work()",
    },
    {
      "from an argument of a scope [slow]",
      "task.scope(function(_, self) self.lock = acquire() end, nil, {}) work()",
    },
    {
      "from an item of a map [slow]",
      "task.map({ {} }, 1, function(item) item.lock = acquire() end) work()",
    },
    {
      "from a variable [slow]",
      "local l task.with_timeout(500, function() l = acquire() end) work()",
    },
  } do
    t.it(case[1], function()
      local c <close>, node = start_cluster(3)
      spawn(node, case[2])
      expect_exclusive_work(c, node)
    end)
  end

  -- Like a main chunk, an eval ends before the tasks and programs that it starts.
  for _, code in ipairs { "start_work()", "task.spawn(function() task.sleep(1500) work() end)" } do
    t.it(("after a main chunk with %s [slow]"):format(code:match "[%w_.]+"), function()
      local c <close>, node = start_cluster(3)
      eval(node, ("acquire() %s return true"):format(code))
      expect_exclusive_work(c, node)
    end)
  end
end)

t.describe("a closed lock is released when its programs have ended", function()
  for _, case in ipairs {
    { "after a return", "start_work() task.sleep(200)" },
    {
      "in a child that runs several",
      "task.spawn(function() mk.exec.run { 'step' } start_work() end)",
    },
  } do
    t.it(case[1], function()
      local c <close>, node = start_cluster(1)
      spawn(node, "local _ <close> = acquire() " .. case[2])
      c:run_for(100)
      start_rival(c)
      t.le(expect_rival_after_work(c), 100)
    end)
  end
end)

t.it("a release after a caught cancellation waits for the interrupted program", function()
  local c <close>, node = start_cluster(1)
  spawn(node, "task.with_timeout(300, function() local l = acquire() pcall(work) l:release() end)")
  wait_for_program(c, "work")
  start_rival(c)
  t.le(expect_rival_after_work(c), 100)
end)

for _, ending in ipairs { "cancellation", "crash" } do
  t.it(
    ("a lock outlasts the cleanup command of an inner lock after a %s"):format(ending),
    function()
      local c <close>, node = start_cluster(3)
      spawn(
        node,
        [[
      owner = task.current()
      local _ <close> = assert(mk.lock.acquire("l", { ttl_ms = 3000 }))
      mk.lock.with("m", function() mk.exec.defer { "step" } work() end)]]
      )
      wait_for_program(c, "work")
      start_rival(c)
      if ending == "crash" then
        c:crash(node.id)
      else
        eval(node, "owner:cancel() return true")
      end
      local rival = wait_for_program(c, "rival")
      local ended_ms = t.ok(wait_for_program(c, "step").ended_ms, "the cleanup has ended")
      t.le(ended_ms, rival.started_ms)
      t.le(rival.started_ms - ended_ms, ending == "crash" and 4000 or 200)
    end
  )
end

t.describe("a program is independent of a lock", function()
  for _, case in ipairs {
    { "after release", "local l <close> = acquire() start_work() l:release() idle()" },
    { "in a daemon", "local _ <close> = acquire() task.spawn_daemon(work) task.sleep(100)" },
    {
      "in a timer that fires after the block",
      "task.scope(function() local _ <close> = acquire() mk.timer.after(200, work) task.sleep(100) end)",
    },
    { "that a block has abandoned", "task.scope(function() acquire() end) work()" },
    { "that is closed", "do local _ <close> = acquire() mk.exec.spawn { 'step' } end work()" },
  } do
    t.it(case[1], function()
      local c <close>, node = start_cluster(1)
      spawn(node, case[2])
      wait_for_program(c, "work")
      start_rival(c)
      wait_for_program(c, "rival")
      c:run_for(2 * TTL_MS)
      t.eq(c:programs("work")[1].ended_ms, nil)
    end)
  end
end)

t.it(
  "a lost lock kills its programs, and admits none until it is released or acquired again",
  function()
    local _ <close>, node = start_cluster(1)
    local outcomes = eval(
      node,
      [[
    local function step()
      local result, err = mk.exec.run { "step" }
      return result and result.code or err.code
    end
    local function lose()
      local lock = assert(mk.lock.acquire "l")
      local process = start_work()
      assert(mk.raft.propose("kv", "lease_revoke", { id = lock.lease.id }))
      assert(assert(process:wait(1500)).signal == "KILL")
      return lock
    end
    lose()
    local after_loss = step()
    lose():release()
    return { after_loss, step() } ]]
    )
    t.eq(outcomes, { "fenced", 0 })
  end
)

t.it("a late join does not return an expired lock", function()
  local _ <close>, node = start_cluster(1)
  local code =
    "local child = task.spawn(acquire) task.sleep(2000) return select(2, child:join()).code"
  t.eq(eval(node, code), "fenced")
end)

t.it("the search for a lock in a large table is fast, and calls no metamethod", function()
  local _ <close>, node = start_cluster(1)
  eval(
    node,
    [[
    local large = setmetatable({}, { __pairs = error, __index = error, __len = error })
    for i = 1, 200000 do
      large[i] = i
      if i % 1000 == 0 then task.checkpoint() end
    end
    task.scope(function() large.lock = acquire() end)
    task.sleep(2000)
    return large.lock:is_valid()]]
  )
end)

t.it("a timer can acquire the lock that its creator has abandoned", function()
  local c <close>, node = start_cluster(1)
  spawn(node, "acquire() mk.timer.after(100, function() task.scope(acquire) work() end)")
  wait_for_program(c, "work")
end)

t.it("status warns of the last abandoned lock for 10 minutes [slow]", function()
  local c <close>, node = start_cluster(1)
  local function list_problems_after(minutes)
    c:run_for(minutes * 60000)
    return t.ok(node:status()).problems
  end
  spawn(node, "task.spawn_daemon(idle, acquire 'first')")
  t.eq(#list_problems_after(2), 1)
  spawn(node, "local l task.spawn(function() l = acquire 'second' end):join() idle()")
  local problems = list_problems_after(9)
  t.eq(#problems, 1)
  t.eq(problems[1].severity, "warning")
  t.match(problems[1].cause, "the lock second expired")
  t.eq(list_problems_after(2), {})
end, { timeout_ms = 3600000 })
