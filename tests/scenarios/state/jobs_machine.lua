-- Sends random commands to the mk.jobs state machine, including late, repeated and stale ones, and
-- checks that its counters and indexes always agree with its runs.
local t = require "moonkeeper.test"
local mk = require "moonkeeper"

t.requires "sim"

local STEPS = 500
local KINDS = { "plain", "limited", "skip", "queue", "kill" } -- The last three are serial.
local OUTCOMES = { "ok", "ok", "failed", "timeout", "interrupted", "unstarted", "postponed" }
local LIMITS =
  { history = 5, history_bytes = 12000, failed_history = 4, failed_history_bytes = 4096 }

local function pick(list)
  return list[math.random(math.max(1, #list))]
end

local function maybe(value, odds)
  return math.random(odds) == 1 and value or nil
end

local function is_serial(kind)
  return kind ~= "plain" and kind ~= "limited"
end

local function new_policy(kind)
  local policy = {
    retries = math.random(0, 2),
    retry_ms = pick { 0, 20 },
    backoff = "exponential",
    failing_after = 3,
    priority = math.random(-1, 1),
    requeue = maybe(true, 2),
  }
  if kind == "limited" then
    policy.concurrency = 2
  end
  if is_serial(kind) then
    policy.overlap, policy.history = kind, 4
  end
  return policy
end

local Client = {}
Client.__index = Client

function Client:query(name, args)
  args.queue = "q"
  return t.ok(self.c:query("mk.jobs", name, args))
end

function Client:propose(name, args)
  args.queue = "q"
  local reply, err = self.c:propose("mk.jobs", name, args)
  if err and err.code ~= "conflict" and err.code ~= "not_found" then
    t.fail(name .. ": " .. err.message)
  end
  return reply
end

function Client:exchange(node, is_stale)
  local page, wanted = self:query("poll", { limit = 100 }), mk.array {}
  local version = page.workers[node] and page.workers[node].version or 0
  for i, class in ipairs(page.classes) do
    wanted[i] = { class = class.key, count = math.random(3), lease = 7 }
  end
  local args =
    { node = node, slots = 4, results = {}, wanted = wanted, version = is_stale and -1 or version }
  local reply = self:propose("exchange", args)
  for _, run in ipairs(reply.claimed or {}) do
    t.ok(not is_stale, "a stale request claims nothing")
    table.insert(self.claims, 1, { id = run.id, token = reply.version })
  end
  -- Executors sleep through a quiet exchange, so it must leave them nothing to claim.
  t.eq(self:query("poll_version", {}).version < reply.version, reply.is_quiet or false)
  if reply.is_quiet then
    t.eq(#self:query("poll", { limit = 1 }).classes, 0)
  end
  return version, reply
end

local function report(self)
  local claim = self.claims[math.random(math.random(12))]
  if not claim then
    return
  end
  local result =
    { id = claim.id, token = claim.token, outcome = pick(OUTCOMES), output = maybe("text", 2) }
  if math.random(3) == 1 then
    result.outcome, result.lost_lease = "interrupted", pick { 7, 8 }
  end
  if result.outcome == "postponed" then
    result.delay_ms, result.hold_kind = pick { 0, 20, 200 }, maybe(true, 2)
  end
  result.is_final = maybe(result.outcome == "failed", 3)
  result.is_planned = not result.lost_lease and maybe(result.outcome == "interrupted", 2)
  self:propose("report", { results = { result } })
end

local function submit(self)
  local kind = pick(KINDS)
  if is_serial(kind) then
    return self:propose("submit", { kind = kind, slot = "now" })
  end
  self:propose("submit", {
    kind = kind,
    args = maybe("x", 2),
    key = maybe("k" .. math.random(4), 3),
    concurrency_key = maybe("c" .. math.random(2), 2),
    delay_ms = maybe(30, 4),
    nodes = maybe({ "n1" }, 4),
  })
end

local ACTIONS = {
  report,
  report,
  report,
  report,
  submit,
  submit,
  function(self)
    self:exchange("n" .. math.random(3), maybe(true, 5))
  end,
  function(self)
    local version, reply = self:exchange "n1"
    self:propose("exchange", { node = "n1", slots = 4, results = {}, void = version })
    for _, run in ipairs(self:query("runs", { state = "running" }).runs) do
      t.ne(run.token, reply.version)
    end
  end,
  function(self)
    local claim = self.claims[math.random(3)]
    if claim then
      self:propose("adopt", { lease = 8, attempts = { [claim.id] = claim.token } })
    end
  end,
  function(self)
    local kind, slots = KINDS[math.random(3, 5)], {}
    for i = 1, pick { 1, 1, 2, 2, 3, 3, 3, 30 } do
      slots[i] = {
        slot = "s" .. math.random(200),
        slot_ms = i,
        expires_ms = maybe(1, 3),
        action = pick { "start", "start", "queue", "skip", "miss" },
      }
    end
    self:propose("advance", {
      kind = kind,
      version = self:query("kind", { kind = kind }).kind.cursor_version,
      slots = slots,
      expire = maybe(true, 3),
      forget_after = maybe("s", 5),
    })
  end,
  function(self)
    local run = pick(self:query("runs", {}).runs)
    local selection = run and maybe({ id = run.id }, 2)
      or { kind = pick(KINDS), state = maybe("queued", 2) }
    self:propose(pick { "cancel", "retry", "purge" }, selection)
  end,
  function(self)
    self:propose(pick { "pause", "resume", "resume" }, { kind = pick(KINDS) })
  end,
  function(self)
    local kind = pick(KINDS)
    self:propose(
      "define",
      { limits = LIMITS, kinds = { [kind] = maybe({}, 5) or { policy = new_policy(kind) } } }
    )
  end,
}

-- A running task has its concurrency key, so the other due tasks with that key must wait for it.
local function check_keys(self, runs)
  local owners = {}
  for _, run in ipairs(runs) do
    local lane = run.concurrency_key and run.kind .. "/" .. run.concurrency_key
    if lane and run.state == "running" then
      t.eq(owners[lane], nil, "another running task with the key " .. lane)
      owners[lane] = run.id
    end
  end
  for _, run in ipairs(runs) do
    local owner = run.concurrency_key and owners[run.kind .. "/" .. run.concurrency_key]
    if owner and run.state == "queued" and not run.due_ms then
      t.eq(self:query("run", { id = run.id }).waits_for, { reason = "concurrency_key", id = owner })
    end
  end
end

-- Returns the number of unfinished runs.
local function check_counters(self)
  local version, counted, running = self:query("version", {}).version, {}, 0
  local runs, rows = self:query("runs", {}).runs, self:query("kinds", {}).kinds
  if self:query("version", {}).version ~= version then
    return check_counters(self) -- A timer has fired.
  end
  check_keys(self, runs)
  for _, kind in ipairs(KINDS) do
    counted[kind] = { queued = 0, running = 0, failed = 0, finished = 0 }
  end
  for _, run in ipairs(runs) do
    local counts = counted[run.kind]
    if counts[run.state] then
      counts[run.state] = counts[run.state] + 1
    end
    if run.ended_ms then
      counts.finished = counts.finished + 1
    end
  end
  local unfinished = 0
  for _, row in ipairs(rows) do
    local kind = row.kind
    for name, count in pairs(counted[row.name]) do
      t.eq(kind[name], count, row.name .. " " .. name)
    end
    t.le(kind.running, is_serial(row.name) and 1 or kind.policy.concurrency or math.huge)
    running, unfinished = running + kind.running, unfinished + kind.queued + kind.running
  end
  for _, worker in pairs(self:query("poll", { limit = 0 }).workers) do
    running = running - worker.load
  end
  t.eq(running, 0, "the difference between the running runs and the load")
  return unfinished
end

-- Every run must be reachable through the indexes.
local function finish_all(self)
  for _, kind in ipairs(KINDS) do
    self:propose("resume", { kind = kind })
  end
  self.c:run_until(function()
    self:exchange "n1"
    for _, lease in ipairs(self:query("leases", {})) do
      local results = self:query("attempts", { lease = lease }).attempts
      for _, result in ipairs(results) do
        result.outcome = "ok"
      end
      self:propose("report", { results = results })
    end
    return check_counters(self) == 0
  end, 20000, "all runs finish")
end

local function connect(c, kinds)
  c:start()
  c:run_until(function()
    return c:query("mk.jobs", "summary")
  end, 5000, "the state machine is installed")
  local self = setmetatable({ c = c, claims = {} }, Client)
  self:propose("define", { limits = LIMITS, kinds = kinds })
  return self
end

t.it("mk.jobs stays consistent under any order of commands, and leaks nothing [slow]", function()
  local c <close>, kinds = t.cluster { n = 1, scripts = { "bundled:tasks" } }, {}
  for _, kind in ipairs(KINDS) do
    kinds[kind] = { policy = new_policy(kind) }
  end
  local self = connect(c, kinds)
  for step = 1, STEPS do
    pick(ACTIONS)(self)
    if step % 4 == 0 then
      check_counters(self)
    end
  end
  finish_all(self)
  self:propose("purge", {})
  local permanent = { kinds = true, changes = true, workers = true }
  for _, entry in ipairs(t.ok(c:query("mk.jobs", "mk.dump", {})).entries) do
    local path = entry[1]
    local is_index = path[1] == "timers" or path[1] == "retained"
    t.ok(not path[is_index and 2 or 4] or permanent[path[3]], table.concat(path, "/"))
    if path[3] == "info" then
      t.eq(entry[2].pools.history, { bytes = 0, shelves = 0 })
    end
  end
end, { seeds = 4 })

t.it("full batches of tasks with long concurrency keys stay within the limits [slow]", function()
  local c <close> = t.cluster { n = 1, scripts = { "bundled:tasks" } }
  local kind, policy = ("k"):rep(128), new_policy "plain"
  local self = connect(c, { [kind] = { policy = policy } })
  local at_ms = c:node(1):eval "return mk.time.wall_ms()" + 2000
  local function pad(number)
    return ("%03d"):format(number):rep(85)
  end
  for i = 1, 400 do
    local task = { kind = kind, concurrency_key = pad(i % 200), key = pad(i) }
    task.nodes, task.at_ms = { "node " .. i }, at_ms
    self:propose("submit", task)
  end
  c:run_for(3000)
  t.eq(self:query("kind", { kind = kind }).kind.delayed, 0)

  local wanted, results = {}, {}
  for i, class in ipairs(self:query("poll", { limit = 50 }).classes) do
    wanted[i] = { class = class.key, count = 1, lease = 7 }
  end
  local reply = self:propose(
    "exchange",
    { node = "n1", slots = 50, results = {}, wanted = wanted, version = 0 }
  )
  for i, run in ipairs(reply.claimed) do
    results[i] = { id = run.id, token = reply.version, outcome = "interrupted", lost_lease = 7 }
  end
  self:propose("report", { results = results })
  reply = {}
  repeat
    reply = self:propose("purge", { kind = kind, after = reply.next })
  until not reply.next
  t.eq(self:query("runs", {}).runs, {})
end, { seeds = 1 })

t.describe("the late result of a lost attempt", function()
  -- Claims a run on n1, and returns a function that reports an outcome and returns the run.
  local function claim(self)
    self:exchange "n1"
    local id, token = self.claims[1].id, self.claims[1].token
    return function(outcome)
      local lost_lease = outcome == "interrupted" and 7 or nil
      self:propose(
        "report",
        { results = { { id = id, token = token, outcome = outcome, lost_lease = lost_lease } } }
      )
      return self:query("run", { id = id })
    end
  end

  local function it(name, kind, retries, fn)
    t.it(name, function()
      local c <close>, policy = t.cluster { n = 1, scripts = { "bundled:tasks" } }, new_policy(kind)
      policy.retries, policy.retry_ms = retries, 0
      local self = connect(c, { [kind] = { policy = policy } })
      self:propose("submit", { kind = kind, slot = policy.overlap and "first" })
      fn(self, claim(self))
    end, { seeds = 1 })
  end

  it("counts if the retry was claimed but never started", "plain", 1, function(self, first)
    first "interrupted"
    claim(self) "unstarted"
    local run = first "ok"
    t.eq({ run.state, run.attempt, run.node, run.earlier }, { "done", 1, "n1" })
  end)

  it("cancels an operator's retry only if it is a success", "plain", 0, function(self, first)
    self:propose("retry", { id = first("interrupted").id })
    t.eq(first("failed").state, "queued")
    t.eq(first("ok").state, "done")
  end)
end)

t.it(
  "the retry of a running task has no effect, and fails once the task is being canceled",
  function()
    local c <close> = t.cluster { n = 1, scripts = { "bundled:tasks" } }
    local self = connect(c, { plain = { policy = new_policy "plain" } })
    local id = self:propose("submit", { kind = "plain" }).id
    self:exchange "n1"
    local reply = self:propose("retry", { id = id })
    t.eq({ reply.count, reply.state }, { 0, "running" })
    self:propose("cancel", { id = id })
    local _, err = c:propose("mk.jobs", "retry", { queue = "q", id = id })
    t.match(err.message, "it is being canceled")
  end,
  { seeds = 1 }
)
