-- Unit tests of the modules of bundled scripts that decide policy or read records that users can edit.
local fakes = require "lib.fakes"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"
local transcript = require "lib.transcript"

t.requires "sim"

package.path = package.path .. ";scripts/?.lua"

local NOW_MS = 1000000

-- Returns a fake of the API on node n1, with stopped clocks and the keys in its field `keys`.
local function new_node()
  local node = fakes.extend("moonkeeper", { keys = {}, kv = {}, cluster = {}, raft = {}, health = {},
    time = {} })
  function node.info() return { id = "n1", app = "app" } end
  function node.on_reload() end
  for _, clock in ipairs { "now_ms", "wall_ms", "cluster_time_ms" } do
    node.time[clock] = function() return NOW_MS end
  end
  function node.kv.get(key) return node.keys[key], node.keys[key] and 1 end
  function node.kv.set(key, value)
    node.keys[key] = value
    return { version = 1 }
  end
  function node.cluster.handle() end
  function node.cluster.call(id) return (node.answers or {})[id] end
  function node.cluster.members() return { { id = "n1", is_leader = true }, { id = "n2" }, { id = "n3" } } end
  function node.raft.status() return { leader_id = node.leader_id or nil, term = 5 } end
  function node.health.status() return node.status or {} end
  function node.health.monitor(check) node.check = check end
  function node.kv.list(prefix)
    local items = {}
    for key, value in pairs(node.keys) do
      if key:sub(1, #prefix) == prefix then items[#items + 1] = { key = key, value = value } end
    end
    return items
  end
  node.saved, node.leader_id, node.answers, node.status = "process", "n2", false, false
  return node
end

-- Checks a transcript whose commands are Lua expressions or statements. They can use the module as `m`.
local function check(module, name, text)
  t.it(("%s %s"):format(module, name), function()
    local node = new_node()
    local environment = { node = node, mk = mk, NOW = NOW_MS,
      m = fakes.require(module, { moonkeeper = node }) }
    setmetatable(environment, { __index = _G })
    transcript.check(text, function(out, command)
      local chunk = load("return " .. command, "=test", "t", environment)
        or assert(load(command, "=test", "t", environment))
      local results = table.pack(chunk())
      if results.n > 0 then out:add(table.unpack(results, 1, results.n)) end
    end)
  end)
end

check("vip.address", "normalizes addresses", [=[
> m.parse "10.0.0.1/32"
{cidr=10.0.0.1/32 ip=10.0.0.1 is_ipv6=false}
> m.parse "2001:DB8:0:0:1:0:0:1/128"
{cidr=2001:db8::1:0:0:1/128 ip=2001:db8::1:0:0:1 is_ipv6=true}
> m.normalize "::", m.normalize "1::", m.normalize "1:0:2:3:4:5:6:7", (m.normalize "1:2:3::5:6:7:8")
:: 1:: 1:0:2:3:4:5:6:7 1:2:3:0:5:6:7:8
> m.normalize "1:2:3:4::5:6:7:8", m.normalize "1:2:3", m.normalize "1::g", m.normalize "g::1",
>>   (m.normalize "1::2::3")
nil nil nil nil nil
> m.normalize "10.0.0.256", m.normalize "10.0.0.01", (m.normalize "10.0.0")
nil nil nil
> for _, ip in ipairs { "0.0.0.1", "127.0.0.1", "224.0.0.1", "::1", "ff02::1" } do
>>   assert(m.find_error(ip .. "/8"):find "reserved address") end
> m.find_error "x"
'x' is not an IP address such as 10.0.0.100/24 or 2001:db8::100/64
> m.find_error "10.0.0.1"
'10.0.0.1' needs a prefix length from 1 to 32, as in 10.0.0.1/24
> m.find_error "10.0.0.1/33"
'10.0.0.1/33' needs a prefix length from 1 to 32, as in 10.0.0.1/24
> m.find_error "fe80::1/0"
'fe80::1/0' needs a prefix length from 1 to 128, as in fe80::1/64
]=])

check("cron.spans", "merges intervals and ignores invalid ones", [=[
> list = m.read { { from_ms = 5, to_ms = 7 }, 7, { from_ms = 3 }, { to_ms = 3 }, { from_ms = 9, to_ms = 9 },
>>   { from_ms = 1, to_ms = 2 } } return list, m.read(7)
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
>>   window_ms = 10 }, slots,
>>     { ms = 100, considered_ms = 0, is_running = is_running, queued = queued or 0,
>>   is_known = function(ms) return ms == 50 end })
>>   for i, slot in ipairs(decided) do decided[i] = ("%d-%d:%s"):format(slot.after_ms, slot.slot_ms,
>>   slot.state) end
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
> node.on, node.answers = print, { n2 = { j = true } } m.start({ prefix = "cron" }, { j = {} }, print)
>> function causes(state) node.keys["cron/jobs/j"] = state
>>   local found = {} for _, p in pairs(node.check()) do table.insert(found,
>>   { p.severity or "error", p.cause }) end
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
>> function add(id, value) value.attempt, value.argv = 1, {} view.store.by_id[id] = { value = value } end
>> function decide(value) add("x", value) return m.decide(settings, view.store.by_id.x,
>>   m.survey(settings, view), view.offline_since, 7) end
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
> add("x", { state = "failed", lost = true }) add("y", { state = "done", lost = true })
>> local survey = m.survey(settings, view) return survey.lost, survey.todo, survey.load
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
> store = m.new_store("t/", {}) store:cache("a", { n = 2 }, 2) store:cache("a", { n = 1 }, 1) store:evict("a",
>>   1)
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
> function node.kv.set(_, _, options) if code and not options.reserve then return nil,
>>   { code = code } end return { version = 1 } end
>> code = "quota_exceeded" return store:write("a", { output = "x" }),
>>   store:write("a", { output = ("x"):rep(1024) })
{attempt=0 output=x} {error=cannot store the result and output: the state quota is exhausted}
> code = "conflict" return store:write("a", {})
nil {code=conflict}
]=])

check("notify.backoff", "continues the retry state of an earlier leader", [=[
> function resume(record) node.keys.key = record
>>   b = m.new({}, { retry_ms = 100, retry_max_ms = 800, give_up_ms = 5000 }, "key", "process")
>>   return b.pause_ms, b.until_ms - NOW, b.lost
>> end
> resume { state = "waiting", pause_ms = 200, until_ms = NOW + 50, lost = 1 }
200 50 1
> resume { state = "waiting", pause_ms = 9999, until_ms = 2 * NOW, lost = "x" }
800 5000 0
> resume { state = "trying", pause_ms = 200, until_ms = NOW + 50, process = "process" }
200 -1000000 0
> resume { state = "trying", pause_ms = 200, until_ms = NOW + 50, id = "a", lost = 4 }
400 50 5
> b:begin "a", b:begin "b", node.keys.key
false true {id=b lost=0 pause_ms=400 process=process state=trying until_ms=1000400}
> b:close() return node.keys.key.state
stopped
> b:failed(9999), b:failed(), b:failed(), node.keys.key
5000 800 800 {id=b lost=0 pause_ms=800 process=process state=waiting until_ms=1000800}
> b:close() return node.keys.key.state
waiting
> b:begin "b" b:reset() b:close() return node.keys.key.state, b.pause_ms
trying 100
]=])

check("notify.events", "classifies and describes events", [=[
> function health(fields) fields.name, fields.severity = "health_change",
>>   fields.severity or "critical" return fields end
> m.is_urgent { name = "quorum_lost" }, m.is_urgent { name = "term_change" }, m.is_urgent(health {})
true false true
> m.is_urgent(health { resolved = true }), m.is_urgent(health { severity = "error" })
false false
> m.is_urgent(health { code = "no_quorum" }), m.is_urgent(health { code = "no_leader" })
false false
> m.describe(health { term = 1, time_ms = 2, seq = 3, cause = "full" })
{details={cause=full severity=critical} event=health_change id=health_change-1-n1-2-3 observed_by=n1
    observed_ms=1000000 state=pending term=1 text=n1: critical: full}
> m.describe(health { term = 1, time_ms = 2, seq = 3, cause = "full", resolved = true }).text
n1: resolved: full
> function event(node, ms, code) return { observed_by = node, observed_ms = ms,
>>   details = { code = code or "app_report" } } end
> m.is_duplicate(event("n1", 20), event("n2", 25), 5), m.is_duplicate(event("n1", 20), event("n2", 26), 5)
true false
> m.is_duplicate(event("n1", 0), event("n1", 0), 5),
>>   m.is_duplicate(event("n1", 0), event("n2", 0, "other"), 5)
false false
> m.is_duplicate(event("n1", 0, "other"), event("n2", 0, "other"), 5)
false
]=])

check("notify.outbox", "caches valid events, limits their rate and trims them", [=[
> box = m.new({ token = 1, term = 2 }, { give_up_ms = 100, rate_limit = 1, window_ms = 50, keep = 1 },
>>   { events = "e/", trimmed = "trimmed", attempt = "attempt" })
>> function node.kv.txn(ops) last_ops = ops return setmetatable({},
>>   { __index = function() return { version = 99 } end }) end
>> function event(id, version, fields)
>>   local value = { id = id, event = "e", text = id, term = version, details = {}, observed_ms = NOW - 70,
>>   state = "pending" }
>>   for name, field in pairs(fields or {}) do value[name] = field end
>>   return { type = "set", key = "e/" .. id, version = version, value = value }
>> end
>> function follow(...) local events = { ... }
>>   function node.kv.watch() return function() return table.remove(events, 1) end end
>>   box:follow(mk.task.event(), function() end)
>>   local lists = { box:sorted() }
>>   for _, list in ipairs(lists) do for i, item in ipairs(list) do list[i] = item.key .. "@"
>>   .. NOW - item.since_ms end end
>>   return box.synced, table.unpack(lists)
>> end
> follow(event("a", 1), event("a", 2, { id = "b" }), event("b", 1, { event = 1 }),
>>   event("c", 1, { text = 1 }),
>>   event("d", 1, { term = "1" }), event("e", 1, { details = 1 }), event("f", 1, { observed_ms = "1" }),
>>   event("g", 1, { state = "accepted" }), { type = "set", key = "e/h", value = 7 })
false {} {}
> follow(event("z", 1), { type = "synced" }, { type = "gap" })
false {} {}
> follow(event("b", 2), event("a", 3, { observed_ms = 2 * NOW }), event("a", 1), event("c", 4),
>>   { type = "delete", key = "e/c" }, { type = "synced" })
true {e/b@50 e/a@0} {}
> box:is_pending "a", box:is_pending "c"
true nil
> box:summarize((box:sorted())) return last_ops[3].value, box:is_pending "a"
{count=2 details={} event=summary events={{id=b text=b time_ms=999930} {id=a text=a time_ms=2000000}}
    id=summary-2-3 observed_by=n1 observed_ms=1000000 state=pending term=2 text=2 events, most recent: a}
    false
> function done(id, version, fields) fields.state, fields.finished_ms = "accepted",
>>   NOW - 10 return event(id, version, fields) end
>> follow({ type = "gap" }, done("a", 1, {}), done("b", 2, { details = { index = 8 } }))
>> last_ops = nil box:trim(select(2, box:sorted())) return last_ops,
>>   box:rate_delay_ms(select(2, box:sorted()))
nil 40
> follow(done("c", 3, { event = "summary" }), done("d", 4, { event = "health_change" }), done("e", 5, {}))
>> box:trim(select(2, box:sorted())) return last_ops[1].value, follow()
{index=8 term=1} false {} {e/e@10}
]=])

check("worker.attempts", "counts only the node failures that it cannot rule out", [=[
> owner = { token = 1, write = function(op) written = op.value return { { version = 2 } } end }
>> worker = { name = "w", argv = { "w" } } m.new(owner, "p", worker):begin() command = written.command
>> function resume(record) record.command, node.keys["p/workers/w"] = record.command or command, record
>>   state = m.new(owner, "p", worker)
>>   return state.failures, state.losses, state.exits, state.exits_total, state.suspects,
>>   state.suspended_until_ms
>> end
>> return command
4b7a77b1055ef0c8
> resume { command = "other", node = "n1", failures = 1, losses = 2, exits = 3, exits_total = 4 }
0 0 0 4 {} nil
> resume { node = "n1", failures = 1, losses = 2, exits = 3, exits_total = 4, state = "given_up",
>>   until_ms = 5 }
1 2 3 4 {} 5
> resume { node = "n1", failures = -1, losses = "x", suspects = 7, state = "running" }
0 0 0 0 {} nil
> resume { node = "n2", failures = 1, state = "running", process = "a", suspects = { n3 = "b" }, losses = 1 }
0 2 0 0 {n2=a n3=b} nil
> node.answers = { n2 = { process = "a" }, n3 = { process = "new" } } state:review_losses()
>> return state.losses, state.suspects
1 {}
> resume { node = "n1", failures = 1, state = "running", process = "process" }
1 0 0 0 {} nil
> state:refund() return written.state, written.failures, written.suspects
stopped 0 nil
> function is_elsewhere(record) record.state = record.state
>>   or "running" return state:has_other_instance(record) end
> node.keys.held = 1 return is_elsewhere { ticket = "held" }, is_elsewhere { ticket = "free" },
>>   is_elsewhere {},
>>   is_elsewhere { ticket = "held", state = "waiting" }
true false false false
> owner.ticket, node.answers.n2.tokens = "own", { w = 8 }
> is_elsewhere { term = 4 }, is_elsewhere { term = 5, node = "n9" },
>>   is_elsewhere { term = 5, node = "n2", token = 8 },
>>   is_elsewhere { term = 5, node = "n2", token = 7 }
false true true false
> node.leader_id = false return is_elsewhere { term = 4 }
true
]=])

check("worker.monitor", "explains why a worker is not running", [=[
> m.start "p" m.add "w" function node.raft.query() return { version = 1, created = 8 } end
>> function problem(record) node.keys["p/workers/w"] = record return node.check().w end
> problem(7)
{after_ms=5000 cause=worker w is not running remedy=Check that every node runs this application and that
    election_ms suits the network}
> problem { pid = 1, token = 8, node = "n2", ticket = "held" }
{after_ms=5000 cause=worker w may not be running; its last node, n2, does not respond remedy=Wait until the
    lease of n2 expires; the worker then starts automatically}
> node.answers = { n2 = { tokens = { w = 8 } } } return problem { pid = 1, token = 8, node = "n2" }
nil
> problem { pid = 1, token = 7, node = "n2", ticket = "held" }
{after_ms=5000 cause=worker w is not running remedy=Check that every node runs this application and that
    election_ms suits the network}
> problem { token = 8, node = "n2" }.cause
worker w is not running
> node.status = { has_leader = false, is_stale = true } return problem {}.remedy
Restore the quorum, or this node's connection to it. No worker can start without a leader
> node.status.has_leader = true return problem {}
nil
> function node.kv.list() end return node.check()
nil
]=])

t.it("worker.probation starts suspect workers one at a time, the least suspect first", function()
  local probation, started = require "worker.probation", {}
  mk.task.scope(function()
    for _, worker in ipairs { { "first", 0, 100 }, { "c", 3, 100 }, { "b", 2, 100 }, { "a", 2, 100 },
      { "trusted", 1, 50 }, { "hangs", 4, 70000 }, { "last", 5, 0 } } do
      mk.task.spawn(function()
        local start_ms = mk.time.now_ms()
        probation.begin(worker[1], worker[2])
        table.insert(started, worker[1] .. "@" .. mk.time.now_ms() - start_ms)
        mk.task.sleep(worker[3])
      end)
    end
  end)
  t.eq(started, { "first@0", "trusted@0", "a@100", "b@200", "c@300", "hangs@400", "last@60000" })
end, { timeout_ms = 100000 })
