-- Unit tests of the modules of cron, backup and tasks that decide policy or read editable records.
local fakes = require "lib.fakes"
local mk = require "moonkeeper"
local modules = require "lib.modules"
local t = require "moonkeeper.test"

t.requires "sim"

local check, NOW_MS = modules.check, modules.NOW_MS

check("cron.spans", "merges intervals and ignores invalid ones", [=[
> list = m.read { { from_ms = 5, to_ms = 7 }, 7, { from_ms = 3 }, { to_ms = 3 }, { from_ms = 9, to_ms = 9 },
>>   { from_ms = 1, to_ms = 2 } }
>> return list, m.read(7)
{{from_ms=1 to_ms=2} {from_ms=5 to_ms=7}} {}
> m.has(list, 5), m.has(list, 7), m.has(list, 8)
false true false
> m.add(list, 2, 6) return list
{{from_ms=1 to_ms=7}}
> for i = 1, 50 do m.add(list, 100 * i, 100 * i + (i == 7 and 90 or 1)) end return #list, list[8], list[9]
50 {from_ms=700 to_ms=801} {from_ms=900 to_ms=901}
]=])

check("cron.plan", "applies the overlap and catch-up policies", [=[
> function decide(overlap, missed, slots, is_running, queued)
>>   local decided, omitted, must_kill = m.decide({ overlap = overlap, missed = missed, history = 3,
>>     window_ms = 10 }, slots, { ms = 100, considered_ms = 0, is_running = is_running, queued = queued or 0,
>>     is_known = function(ms) return ms == 50 end })
>>   for i, slot in ipairs(decided) do
>>     decided[i] = ("%d-%d:%s"):format(slot.after_ms, slot.slot_ms, slot.state)
>>   end
>>   return decided, omitted, must_kill or false
>> end
> decide("skip", "run_once", { 10, 20, 50, 60 })
{10-20:missed 50-60:queued} 1 false
> decide("skip", "run_all", { 10, 95 }, true)
{0-10:queued 10-95:queued} 0 false
> decide("skip", "skip", { 10, 95, 99 })
{0-10:missed 10-95:queued 95-99:queued} 0 false
> decide("skip", "skip", { 95 }, false, 1)
{0-95:skipped} 0 false
> decide("queue", "skip", { 95 }, true, 2)
{0-95:queued} 0 false
> decide("queue", "skip", { 95 }, true, 3)
{0-95:skipped} 0 false
> decide("kill", "skip", { 95 }, true)
{0-95:queued} 0 true
> decide("kill", "skip", { 95 }, false, 1)
{0-95:queued} 0 false
> m.due(mk.cron.parse "@yearly", 0, 1700000000000), m.due({ next = function() end }, 0, 1)
{1672531200000} {}
]=])

check("cron.monitor", "derives problems from job records", [=[
> node.on, node.answers = function() end, { n2 = { j = true } }
>> m.start({ prefix = "cron" }, { j = {} }, function() end)
>> function causes(state)
>>   node.keys["cron/jobs/j"] = state
>>   local found = {}
>>   for _, p in pairs(node.check()) do table.insert(found, { p.severity or "error", p.cause }) end
>>   return found
>> end
> causes(7), causes { queued = 1 }, causes { last = { state = "skipped" } },
>>   causes { running = {}, counts = 7 }
{} {} {} {}
> causes { queued = 1, last = { state = "skipped" } }
{{warning job j is behind schedule because its next run is waiting for a retry or for the lease of an earlier
    run}}
> causes { running = { slot = "s", node = "n1" }, queued = 1 }
{{warning job j is behind schedule because its run s is still in progress on n1}}
> causes { running = {}, queued = 1, overlap = "kill" }
{}
> causes { failure = { state = "timeout", node = "n1", reason = "slow" } }
{{error job j did not succeed on n1 (timeout): slow}}
> causes { failure = { state = "killed", node = "n1", reason = "due" } }
{{warning job j did not succeed on n1 (killed): due}}
> node.answers.n2.j = "broken" return causes {}
{{error job j is not being scheduled by the leader n2: broken}}
> node.answers = {} return causes {}
{{error job j is not being scheduled by the leader n2}}
> node.leader_id = false return node.check()
nil
]=])

check("cron.records", "settles a write whose reply was lost, and retries only what may be retried", [=[
> replies, node.history = {}, { record = function() end }
>> function node.kv.txn(ops)
>>   local reply = table.remove(replies, 1) or { applies = true }
>>   writes = writes + 1
>>   for _, op in ipairs(reply.applies and ops or {}) do
>>     node.keys[op.key] = op.value and mk.msgpack.decode(mk.msgpack.encode(op.value))
>>   end
>>   return not reply.code and { { version = 1 } } or nil, reply
>> end
>> function open(retries)
>>   writes = 0
>>   store = m.load({}, "p", "j", { name = "j", schedule = "s", history = 2, retries = retries or 0,
>>     retry_ms = 50 })
>>   return writes
>> end
>> function attempt(state, is_planned)
>>   store:claim(run, 7)
>>   store:complete(run, state, is_planned)
>>   return run.value.state, run.value.attempt, run.due_ms, run.value.not_before_ms, #store.open
>> end
> replies = { { code = "outcome_unknown", applies = true } } return open()
1
> replies = { { code = "timeout" }, { code = "outcome_unknown" } } return open()
3
> replies = { { code = "fenced" } } return pcall(open)
false {code=fenced}
> open(1) run = store:add(1000, "queued") return attempt("interrupted", true)
queued 1 1000050 1000050 1
> attempt "timeout"
queued 2 1000050 1000050 1
> store:commit { run }
>> open(1)
>> run = store.open[1]
>> return run.due_ms, store:is_known(1000), store:is_known(2000)
1000050 true false
> attempt "failed"
failed 3 1000050 nil 0
> run = store:add(2000, "queued") return attempt "killed"
killed 1 nil nil 0
> node.keys = {} open(0) run = store:add(3000, "queued") return attempt("interrupted", true)
interrupted 1 nil nil 0
> store:apply_result { key = "p/results/j/7", value = { state = "ok", code = 3 } }
>> return run.value.state, run.value.code
interrupted 3
> store:apply_result { key = "p/results/j/7", value = 7 } return run.value.code
3
> node.keys = { ["p/jobs/j"] = { schedule = "s", considered_ms = 5, counts = 7 } }
>> open()
>> return store.state.considered_ms, store.state.counts
5 {}
> for _, stored in ipairs { { schedule = "old", considered_ms = 5 },
>>   { schedule = "s", tz = "old", considered_ms = 5 }, { schedule = "s", removed = true, considered_ms = 5 },
>>   { schedule = "s", considered_ms = "5" }, 7 } do
>>   node.keys = { ["p/jobs/j"] = stored }
>>   open()
>>   assert(store.state.considered_ms == NOW)
>> end
> for field, value in pairs { slot = 7, state = 7, slot_ms = "1", attempt = "1", not_before_ms = "1" } do
>>   local record = { slot = "s", state = "queued", slot_ms = 1, attempt = 0 }
>>   record[field] = value
>>   node.keys = { ["p/runs/j/a"] = record, ["p/runs/j/b"] = 7 }
>>   open()
>>   assert(#store.all == 0, field)
>> end
> store:commit { store:add(1000, "missed"), store:add(9000, "missed") }
>> store:rewind(5000)
>> return store:is_known(1000), store:is_known(9000), node.keys["p/runs/j/1970-01-01T00:00:09Z"],
>>   node.keys["p/jobs/j"].considered_ms
true false nil 5000
> function node.kv.get() return nil, "unavailable" end return pcall(open)
false unavailable
]=])

t.it("cron.run determines the outcome of a claim whose reply was lost", function()
  for holder, expected in pairs { [7] = { "9" }, [8] = {}, none = {} } do
    local node, tokens, reads = modules.new_node(), {}, 0
    local lease = { id = 7, run = function(_, fn, run) mk.task.scope(fn, run) end,
      is_lost = function() return false end }
    node.lease, node.exec, node.on = { grant = function() return lease end, ttl_for = math.max }, {},
      function() end
    function node.kv.get()
      reads = reads + 1
      if reads == 1 then return nil, { code = "timeout" } end
      if holder ~= "none" then return holder, 9 end
    end
    function lease.valid() return true end
    function node.exec.spawn(_, options)
      table.insert(tokens, options.env.MOONKEEPER_FENCE)
      return nil, "not started"
    end
    local run = fakes.require("cron.run", { moonkeeper = node })
    local records = { claim = function() error("reply lost", 0) end, results_prefix = "results/",
      options = { name = "j", argv = {}, lease_ms = 1000 } }
    run.start_executor "p"
    t.eq({ pcall(run.start, records, { value = { slot = "s", attempt = 0 } }, 0) }, { false, "reply lost" })
    mk.task.sleep(1000)
    t.eq({ tokens, reads, node.keys["results/7"] ~= nil }, { expected, 2, holder == 7 })
  end
end)

check("backup.monitor", "reports a leader that takes no backups", [=[
> m.start("last", mk.cron.parse "* * * * *") return node.check()
{backup={after_ms=5000 cause=the leader n2 is not taking backups remedy=Check that the leader runs this
    application, and see its log}}
> node.answers = { n2 = true } return node.check()
{}
> node.answers, node.keys.last = {}, { at_ms = NOW } return node.check()
{}
> node.keys.last, node.leader_id = nil, false return node.check()
{}
> function node.kv.get() return nil, {} end return node.check()
nil
]=])

check("tasks.plan", "places, moves and recovers tasks", [=[
> settings = { nodes = {}, kinds = { k = {} }, retry_ms = 100, move_after_ms = 500 }
>> function offer(slots, label) return { slots = slots, labels = { label }, kinds = { label and "k" } } end
>> view = { offers = { n1 = offer(9, "a"), n2 = offer(4), n3 = offer(2) }, offline_since = {},
>>   store = { by_id = {} } }
>> function add(id, value)
>>   value.attempt, value.argv = 1, {}
>>   view.store.by_id[id] = { value = value }
>> end
>> function decide(value)
>>   add("x", value)
>>   return m.decide(settings, view.store.by_id.x, m.survey(settings, view), view.offline_since, 7)
>> end
>> function move() return m.move(settings, view.store.by_id, m.survey(settings, view), 7) end
> add("1", { state = "running", node = "n2" }) return decide { state = "queued" }
{assigned_ms=7 attempt=2 error=null node=n3 state=assigned}
> add("2", { state = "running", node = "n3" }) return decide { state = "queued" }.node
n2
> decide { state = "queued", label = "a" }.node, decide { state = "queued", kind = "k" }.node
n1 n1
> decide { state = "queued", not_before_ms = NOW + 150, failures = 2 }
nil 150
> decide { state = "queued", not_before_ms = 2 * NOW, failures = 2 }
nil 200
> decide { state = "running", node = "n2" }
nil nil
> view.offline_since.n2 = NOW - 100 return decide { state = "running", node = "n2" }
nil 400
> decide { state = "assigned", node = "n2", moves = 1 }
{moves=2 node=null state=queued}
> decide { state = "assigned", node = "n2", cancel = true }
{ended_ms=7 state=canceled}
> decide { state = "running", node = "n9", retries = 1 }
{code=null ended_ms=null error=n9 was lost while running the task failures=1 lost=true node=null
    not_before_ms=1000100 output=null result=null signal=null state=queued}
> add("x", { state = "failed", lost = true })
>> add("y", { state = "done", lost = true })
>> local survey = m.survey(settings, view)
>> return survey.lost, survey.todo, survey.load
1 {1 2} {n2=1 n3=1}
> view.offline_since.n2 = nil add("3", { state = "running", node = "n3", movable = true }) return move()
> add("1", { state = "done" }) return move()
3 {assigned_ms=7 attempt=2 moves=1 node=n2 state=assigned}
> add("3", { state = "running", node = "n3", movable = true, cancel = true }) return move()
> view.offers = { n1 = offer(0), n3 = offer(2) } return decide { state = "queued" }
nil
> m.is_stranded(settings, { state = "queued" }, m.survey(settings, view))
false
> view.offers.n3 = nil
>> return m.is_stranded(settings, { state = "queued" }, m.survey(settings, view)),
>>   m.is_stranded(settings, {}, {})
true false
]=])

check("tasks.record", "keeps the newest version and shrinks oversized records", [=[
> store = m.new_store("t/", {})
>> store:cache("a", { n = 2 }, 2)
>> store:cache("a", { n = 1 }, 1)
>> store:evict("a", 1)
>> return store.by_id.a
{key=t/a value={attempt=0 n=2} version=2}
> store:evict("a", 3) return store.by_id.a, store:fetch "a"
nil nil nil
> node.keys["t/a"] = 7 return store:fetch "a", store.by_id.a.invalid
{attempt=0} record must be a table
> store:clear() return store.by_id
{}
> m.is_offer(7), m.is_offer { slots = 1, labels = {}, kinds = {} },
>>   m.is_offer { slots = 1.5, labels = {}, kinds = {} }
false true false
> m.is_offer { slots = 1, labels = { 1 }, kinds = {} }, m.is_offer { slots = 1, labels = {} }
false false
> function node.kv.set(_, _, options)
>>   if code and not options.reserve then return nil, { code = code } end
>>   return { version = 1 }
>> end
>> code = "quota_exceeded"
>> return store:write("a", { output = "x" }), store:write("a", { output = ("x"):rep(1024) })
{attempt=0 output=x} {error=cannot store the result and output: the state quota is exhausted}
> code = "conflict" return store:write("a", {})
nil {code=conflict}
]=])

check("tasks.runner", "updates a task only while its attempt is assigned to this node", [=[
> store, writes = { by_id = {} }, {}
>> function store.fetch()
>>   local read = table.remove(reads, 1)
>>   return read.value, read.err
>> end
>> function store.write(_, _, value)
>>   local code = table.remove(writes, 1)
>>   return not code and value or nil, { code = code }
>> end
>> function task(state, fields)
>>   fields = fields or {}
>>   fields.state = state
>>   fields.node, fields.attempt = fields.node or "n1", fields.attempt or 1
>>   return { value = fields }
>> end
>> runner = m.new({}, store)
>> function update(changes, ...)
>>   local start_ms = mk.time.now_ms()
>>   reads = { ... }
>>   return runner:update("a", 1, changes), #reads, mk.time.now_ms() - start_ms
>> end
> update({ state = "done" }, task "running")
{attempt=1 node=n1 state=done} 0 0
> update({ state = "done" }, task("running", { node = "n2" })),
>>   (update({ state = "done" }, task("running", { attempt = 2 })))
nil nil
> update({ state = "done" }, task "queued"), (update({ state = "done" }, {}))
nil nil
> update({ state = "done" }, task("done", { code = 0 }))
{attempt=1 code=0 node=n1 state=done} 0 0
> update({ state = "running", process = "process" }, task("running", { process = "process" }))
{attempt=1 node=n1 process=process state=running} 0 0
> update({ state = "running", process = "process" }, task("running", { process = "earlier" }))
nil 0 0
> writes = { "conflict", "timeout" }
>> return update({ state = "done" }, task "running", task "running", { err = { code = "timeout" } },
>>   task "running")
{attempt=1 node=n1 state=done} 0 1000
> writes = { "shutdown" } return update({ state = "done" }, task "running", task "running")
nil 1 0
> store.by_id.a = task "assigned" return runner:assigned_task "a", runner:assigned_task "b"
{attempt=1 node=n1 state=assigned} nil
> store.by_id.a.invalid = "x" return runner:assigned_task "a"
nil
> store.by_id.a = task "assigned" runner:close() return runner:assigned_task "a"
nil
]=])

check("tasks.monitor", "reports stranded and lost tasks, and a leader without a controller", [=[
> view = { offers = { n1 = { slots = 1, labels = {}, kinds = {} } }, offline_since = {},
>>   store = { by_id = {} } }
>> function view.store.kind_of() return "k" end
>> m.start({ nodes = {}, kinds = {} }, view)
>> function causes(...)
>>   view.store.by_id = {}
>>   for i, value in ipairs { ... } do view.store.by_id[tostring(i)] = { value = value, version = i } end
>>   local found = {}
>>   for _, problem in pairs(node.check()) do table.insert(found, problem.cause) end
>>   return found
>> end
> causes(), causes { state = "queued" }
{} {the leader n2 is not assigning tasks}
> node.answers = { n2 = { is_leader = true } }
>> return causes({ state = "queued" }, { state = "queued", label = "a" })
{1 task in the queue cannot run on any online node}
> causes { state = "failed", lost = true }
{1 task failed due to node loss}
> causes({ state = "done" }, { state = "failed", signal = "KILL" }, { state = "canceled" })
{the last task of kind k failed: killed by SIGKILL}
> causes({ state = "failed" }, { state = "done", started_ms = 1 })
{}
]=])

check("tasks.attempt", "limits and converts the results of handlers", [=[
> function run(fn)
>>   local changes = m.run({ kinds = { k = { fn = fn } } }, "a", { kind = "k", attempt = 2, args = 7 })
>>   return changes.state, changes.result, changes.error
>> end
> run(function(args, task) return { args, task } end)
done {7 {attempt=2 id=a}} null
> run(function() return ("x"):rep(65536) end)
failed null result exceeds 65536 bytes
> run(function() return nil, "refused" end)
failed null refused
> run(function() error("broken", 0) end)
failed null broken
> local attempt = mk.task.spawn(function() outcome = run(function() mk.task.sleep(100) end) end)
>> mk.task.sleep(10)
>> attempt:cancel()
>> mk.task.sleep(10)
>> return outcome
nil
]=])

t.it("tasks.controller suspends stale nodes and keeps the tasks of nodes that answer probes", function()
  local node, probe = modules.new_node(), nil
  local view = { offers = {}, offline_since = { n2 = 1, n4 = 1 }, stale = {}, changed = mk.task.event(),
    store = { by_id = { a = { value = { state = "running", node = "n3" } } } } }
  local lead = { every = function(_, _, fn) probe = fn end, check = function() end }
  local settings = { nodes = {}, kinds = {}, rebalance_ms = 9000, move_after_ms = 9000, history = 9 }
  node.answers = { n2 = {}, n3 = { is_stale = true } }
  local controller = mk.task.spawn(fakes.require("tasks.controller", { moonkeeper = node }), lead, settings,
    view)
  mk.task.sleep(10)
  t.eq(view.offline_since, { n2 = NOW_MS, n4 = 1 })
  for _, is_stale in ipairs { true, true, false, true } do
    node.answers.n3.is_stale = is_stale
    probe()
    t.eq({ view.stale.n3, view.offline_since.n3 }, is_stale and { true, NOW_MS } or {})
  end
  controller:cancel()
  mk.task.sleep(10)
  t.eq({ view.stale, view.offline_since }, { {}, { n2 = NOW_MS, n4 = 1 } }, "the end of the leadership")
end)

t.it("cron.job records a long backlog of slots in batches, each slot once", function()
  local job = fakes.require("cron.job", { moonkeeper = modules.new_node() }).new()
  local commits, store = {}, { state = { considered_ms = 0 } }
  job.options = { history = 200, missed = "skip", window_ms = -1 }
  job.schedule, job.records = { next = function(_, ms) return ms + 1 end }, store
  function store.running() end
  function store.is_known() end
  function store.find() return {} end
  function store.add(_, slot_ms) return slot_ms end
  function store.commit(_, slots) table.insert(commits, { slots[1], #slots, store.state.considered_ms }) end
  job:decide(120)
  t.eq(commits, { { 1, 50, 50 }, { 51, 50, 100 }, { 101, 20, 120 } })
end)
