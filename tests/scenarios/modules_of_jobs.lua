-- Unit tests of the modules of cron and backup that decide policy or read editable records.
local fakes = require "lib.fakes"
local mk = require "moonkeeper"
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
