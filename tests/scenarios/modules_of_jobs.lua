-- Unit tests of the modules of cron and backup that decide policy or read editable records.
local fakes = require "lib.fakes"
local modules = require "lib.modules"
local t = require "moonkeeper.test"

t.requires "sim"

local check = modules.check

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
> function decide(overlap, missed, slots, is_running, queued, is_paused)
>>   local decided, must_kill = m.decide({ overlap = overlap, missed = missed, window_ms = 10 },
>>     { slots = slots, after_ms = 0 },
>>     { ms = 100, is_running = is_running, queued = queued or 0, queued_max = 3, is_paused = is_paused,
>>       is_known = function(ms) return ms == 50 end })
>>   for i, slot in ipairs(decided) do
>>     decided[i] = ("%d-%d:%s"):format(slot.after_ms, slot.slot_ms, slot.state)
>>   end
>>   return decided, must_kill or false
>> end
> decide("kill", "run_all", { 10, 95 }, true, 0, true)
{0-10:skipped 10-95:skipped} false
> decide("skip", "run_once", { 10, 20, 50, 60 })
{0-10:missed 10-20:missed 50-60:queued} false
> decide("skip", "run_all", { 10, 95 }, true)
{0-10:queued 10-95:queued} false
> decide("skip", "skip", { 10, 95, 99 })
{0-10:missed 10-95:queued 95-99:queued} false
> decide("skip", "skip", { 95 }, false, 1)
{0-95:skipped} false
> decide("queue", "skip", { 95 }, true, 2)
{0-95:queued} false
> decide("queue", "skip", { 95 }, true, 3)
{0-95:skipped} false
> decide("kill", "skip", { 95 }, true)
{0-95:queued} true
> decide("kill", "skip", { 95 }, false, 1)
{0-95:queued} false
> m.due(mk.cron.parse "@yearly", 0, 1700000000000, 5)
{after_ms=0 omitted=0 slots={1672531200000}}
> m.due({ next = function(_, ms) return ms + 10 end }, 5, 75, 2)
{after_ms=55 omitted=5 slots={65 75}}
> m.due({ next = function() end }, 0, 1, 5)
{after_ms=0 omitted=0 slots={}}
]=])

check("cron.history", "limits the number and size of records", [=[
> budget = m.budget(2000)
>> a, b = m.new(budget), m.new(budget)
>> function put(h, id, bytes) h:put { id = id, key = "", value = ("x"):rep(bytes - 130) } end
>> for id = 1, 9 do put(a, id, 300) end
>> return budget, a:queued_max(100), a:queued_max(3)
{limit_bytes=2000 queued=0 used_bytes=2700 users=1} 3 3
> put(b, 1, 200) put(b, 1, 300) put(b, 2, 300) return b:trim(9, {}, 9), a:queued_max(100)
{} 3
> budget.limit_bytes = 20480 return b:queued_max(100)
40
> a:set_queued(30) a:set_queued(15) return a:queued_max(100), b:queued_max(100)
40 25
> a:set_queued(40) return b:queued_max(100)
20
> budget.limit_bytes = 2000 return a:trim(9, { { id = 2 } }, 2)
{1 3}
> a:trim(9, { { id = 2 } }, 9), budget
{4 5 6} {limit_bytes=2000 queued=40 used_bytes=1800 users=2}
> b:trim(1, {}, 9), b:has(1), b:newest()
{1} false 2
> budget.limit_bytes = 1 return a:trim(9, { { id = 2 } }, 9), a.ids, a:queued_max(100)
{7 8} {2 9} 1
> a:clear() b:remove(2) return budget
{limit_bytes=1 queued=40 used_bytes=0 users=0}
]=])

check("cron.monitor", "derives problems from job records and from the leader's answer", [=[
> node.on, node.answers, node.job = function() end, { n2 = { failing = {} } }, { allows = function() end }
>> function node.job.is_eligible() return true end
>> function node.cluster.members() return { { online = true } } end
>> function node.cluster.handle(_, fn) answer = fn end
>> node.task = { spawn = function(_, _, fn) update = fn end }
>> function node.health.monitor() return { wake = function() end } end
>> monitor = m.start({ prefix = "cron" }, { j = {} }, function() return scheduler end)
>> function causes(state)
>>   update("j", state)
>>   local found = {}
>>   for _, p in pairs(monitor:check()) do table.insert(found, { p.severity or "error", p.cause }) end
>>   return found
>> end
>> return monitor:check(), update(nil)
nil
> causes(nil), causes { removed = true }
{{error job j is not being scheduled by the leader n2}} {{error job j is not being scheduled by the leader
    n2}}
> causes { running = {}, last = { state = "skipped", reason = "paused" } }
{}
> scheduler = { configured = { a = {}, b = {} }, failing = { b = "x" } }
>> function scheduler.is_active() return true end
>> return answer {}
{failing={b=x}}
> function scheduler.is_active() end return answer {}
nil
> causes(7), causes { queued = 1 }, causes { last = { state = "skipped" } },
>>   causes { running = {}, counts = 7 }
{} {} {} {}
> causes { queued = 1, last = { state = "skipped" } }
{{warning job j is behind schedule because its next run is waiting for a retry, a free slot or the lease of an
    earlier run}}
> causes { running = { slot = "s", node = "n1" }, queued = 1 }
{{warning job j is behind schedule because its run s is still in progress on n1}}
> causes { running = {}, queued = 1, overlap = "kill" }
{}
> causes { failure = { state = "timeout", node = "n1", reason = "slow" } }
{{error job j did not succeed on n1 (timeout): slow}}
> causes { failure = { state = "killed", node = "n1", reason = "due" } }
{{warning job j did not succeed on n1 (killed): due}}
> node.answers.n2 = { failing = { j = "stuck", other = "x" } } return causes {}
{{error job j is not being scheduled by the leader n2: stuck}}
> node.answers = {} return causes {}
{{error job j is not being scheduled by the leader n2}}
> node.leader_id = false return monitor:check()
nil
]=])

check("cron.outcome", "lets a late success change the job's last run only if it is the same run", [=[
> function last_after_success(state, last_slot_ms)
>>   local run = { id = "s", value = { slot = "s", slot_ms = 1, state = state, attempt = 1, lease = 7,
>>     lost_lease = 7, ended_ms = 5 } }
>>   local store = { state = { last = { slot_ms = last_slot_ms, state = state } }, options = {},
>>     history = { newest = function() return "t" end }, running = function() end, count = function() end,
>>     find_open = function() end, stored_runs = function() return next, { [run] = true } end }
>>   m.apply_result(store, "7", { slot = "s", state = "ok" })
>>   return run.value.state, store.state.last or false
>> end
> last_after_success("interrupted", 1)
ok false
> last_after_success("interrupted", 2)
ok {slot_ms=2 state=interrupted}
> last_after_success("skipped", 1)
ok {slot_ms=1 state=ok}
> last_after_success("skipped", 2)
ok {slot_ms=2 state=skipped}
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
>> history, outcome = require "cron.history", package.loaded["cron.outcome"]
>> function open(retries)
>>   writes = 0
>>   store = m.load { lead = {}, prefix = "p", name = "j", history = history.new(history.budget(1 << 20)),
>>     options = { schedule = "s", argv = { "j" }, history = 2, retries = retries or 0, retry_ms = 50 } }
>>   return writes
>> end
>> function attempt(state, is_planned)
>>   store:claim(run, "n1", 7)
>>   store:commit { outcome.apply_result(store, "7", { state = state, is_planned = is_planned }) }
>>   return run.value.state, run.value.attempt, run.due_ms, run.value.not_before_ms, #store.open
>> end
> replies = { { code = "outcome_unknown", applies = true } } return open()
1
> replies = { { code = "timeout" }, { code = "outcome_unknown" } } return open()
3
> replies = { { code = "fenced" } } return pcall(open)
false {code=fenced}
> open(1) run = store:add(1000) return attempt("interrupted", true)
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
> run = store:add(2000) return attempt "killed"
killed 1 nil nil 0
> node.keys = {} open(0) run = store:add(3000) return attempt("interrupted", true)
interrupted 1 nil nil 0
> run = outcome.apply_result(store, "7", { state = "ok", code = 3 }) -- as stored by release 0.2
>> return run.value.state, run.value.code
interrupted 3
> outcome.apply_result(store, "7", 7), outcome.apply_result(store, "8", {})
nil
> function lose(slot_ms)
>>   run = store:add(slot_ms)
>>   for lease = slot_ms + 1, slot_ms + 2 do
>>     store:claim(run, "n1", lease)
>>     outcome.lose_attempt(store, run)
>>   end
>>   store:commit { run }
>> end
>> function report(lease, second, result)
>>   result.slot = ("1970-01-01T00:00:%02dZ"):format(second)
>>   run = outcome.apply_result(store, tostring(lease), result)
>>   store:commit { run }
>>   return run.value.state, run.value.attempt, run.value.refunded, #store.open, store.state.counts
>> end
>> planned = { state = "interrupted", is_planned = true }
>> node.keys = {} open(1) lose(4000) lose(5000) return report(4002, 4, planned)
interrupted 2 nil 0 {interrupted=2}
> report(5009, 5, planned)
interrupted 2 nil 0 {interrupted=2}
> report(5002, 5, planned)
queued 2 1 1 {interrupted=1}
> report(5002, 5, planned)
queued 2 1 1 {interrupted=1}
> node.keys = {} open(1) lose(4000) lose(5000) return report(4002, 4, { state = "ok" })
ok 2 nil 0 {interrupted=1 ok=1}
> report(5002, 5, { state = "interrupted", is_unstarted = true })
queued 1 nil 1 {interrupted=0 ok=1}
> store.state.failure, store.state.last
nil nil
> node.keys = {} open(1) lose(4000) lose(5000)
>> return report(4002, 4, { state = "interrupted", is_unstarted = true })
missed 2 nil 0 {interrupted=1 missed=1}
> run = store:add(6000) store:claim(run, "n1", 1) outcome.lose_attempt(store, run) store:claim(run, "n1", 2)
>> return report(1, 6, planned)
running 2 1 1 {interrupted=1 missed=1}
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
>>   local record = { slot = "a", state = "queued", slot_ms = 1, attempt = 0 }
>>   record[field] = value
>>   node.keys = { ["p/runs/j/a"] = record, ["p/runs/j/b"] = 7 }
>>   open()
>>   assert(#store.history.ids == 0, field)
>> end
> past, future = store:add(1000), store:add(9000)
>> outcome.drop(store, past, "missed") outcome.drop(store, future, "missed")
>> store:commit { past, future }
>> store:rewind(5000)
>> return store:is_known(1000), store:is_known(9000), node.keys["p/runs/j/1970-01-01T00:00:09Z"],
>>   node.keys["p/jobs/j"].considered_ms
true false nil 5000
> function node.kv.get() return nil, "unavailable" end return pcall(open)
false unavailable
]=])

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

t.it("cron.job records a long backlog of slots in batches, each slot once", function()
  local history = require "cron.history"
  local job = fakes.require("cron.job", { moonkeeper = modules.new_node() })
    .new({ budget = history.budget(1 << 20) })
  local commits, store = {}, { state = { considered_ms = 0, processed = {} } }
  job.options = { history = 200, missed = "run_all", window_ms = -1 }
  job.schedule, job.records = { next = function(_, ms) return ms + 1 end }, store
  function store.running() end
  function store.is_known() end
  function store.find() return {} end
  function store.add(_, slot_ms) return slot_ms end
  function store.commit(_, slots) table.insert(commits, { slots[1], #slots, store.state.considered_ms }) end
  job:decide(120)
  t.eq(commits, { { 1, 50, 50 }, { 51, 50, 100 }, { 101, 20, 120 } })
end)
