-- Unit tests of the modules of the tasks script.
local modules = require "lib.modules"
local t = require "moonkeeper.test"

t.requires "sim"

local check = modules.check

t.it("tasks.heap returns its keys in order, each with its value", function()
  local heap, sorted = require("tasks.heap").new(), {}
  for _ = 1, 2000 do
    if sorted[1] and math.random(5) <= 2 then
      table.sort(sorted)
      local key = table.remove(sorted, 1)
      t.eq({ heap:peek(), heap:pop() }, { key, key, key % 2 == 0 and -key or nil })
    else
      local key = math.random(200)
      sorted[#sorted + 1] = key
      heap:push(key, key % 2 == 0 and -key or nil)
    end
    t.eq({ heap.count, #heap.keys }, { #sorted, #sorted })
  end
end)

check("tasks.record", "classifies records and offers", [=[
> function phase(value) local task = m.task("a", value, 1) return task.phase, task.invalid end
> phase { state = "running", node = "n1" }
active nil
> phase { state = "running" }
queued nil
> phase { state = "running", node = "n1", nodes = {} }
queued nodes must be a list of strings
> phase { state = "failed", attempt = "x" }
finished nil
> phase(7)
queued record must be a table
> m.describe_failure { signal = "KILL" }, m.describe_failure { code = 2, error = 7 }, m.describe_failure {}
killed by SIGKILL exited with code 2 no reason was recorded
> m.offer { slots = 1, labels = { "a" }, kinds = {} }
{kinds={} labels={a=true} lookahead=0 slots=1}
> m.offer(7), m.offer { slots = 1.5, labels = {}, kinds = {} }, m.offer { slots = 1, labels = {} },
>>   m.offer { slots = 1, labels = { 1 }, kinds = {} }
nil nil nil nil
]=])

check("tasks.plan", "counts only attempts that have started", [=[
> settings = { kinds = {}, retry_ms = 100 }
> m.recover(settings, { state = "assigned", node = "n2", attempt = 3, moves = 1 })
{attempt=2 moves=2 node=null state=queued}
> m.recover(settings, { state = "running", node = "n2", cancel = true })
{ended_ms=1000000 state=canceled}
> m.recover(settings, { state = "running", node = "n9", retries = 2, failures = 1 })
{code=null ended_ms=null error=n9 was lost while running the task failures=2 lost=true node=null
    not_before_ms=1000200 output=null result=null signal=null state=queued}
> m.conclude(settings, { state = "running", attempt = 3 })
{node=null state=queued}
> m.conclude(settings, { state = "running", cancel = true },
>>   { succeeded = true, result = false, ended_ms = 5 })
{code=null ended_ms=5 error=null lost=null output=null result=false signal=null state=done}
> m.conclude(settings, { state = "running", retries = 99, failures = 50 }, {}).not_before_ms - NOW
102400
]=])

check("tasks.queue", "yields the oldest ready tasks of the classes that can start", [=[
> queue = m.new({ kinds = {} }, true)
>> function task(id, kind, not_before_ms)
>>   return { id = id, value = { kind = kind, not_before_ms = not_before_ms } }
>> end
>> function take(limit, now_ms, blocked)
>>   local ids, calls = {}, 0
>>   queue:examine(9, function(class) return class.requirements.kind ~= "closed" end)
>>   local entries = queue:take(limit, now_ms, function(class)
>>     calls = calls + 1
>>     if class.requirements.kind ~= blocked then return {} end
>>   end)
>>   for i, entry in ipairs(entries) do ids[i] = entry.id end
>>   return ids, calls
>> end
> for i = 1, 20000 do queue:add(task("0" .. i, "blocked")) end
>> for _, id in ipairs { "5", "2", "2", "7" } do queue:add(task(id, "a")) end
>> queue:add(task("3", "b"))
>> queue:add(task("0", "closed"))
>> queue:add(task("1", "b", 50))
> take(3, 49, "blocked")
{2 3 5} 4
> queue:next_release_ms(), take(9, 50, "blocked")
50 {1 7} 3
> queue:put_back(task("7", "a"), 60) queue:put_back(task("8", "unseen")) return take(9, 59, "blocked")
{} 1
> take(9, 60, "blocked")
{7} 2
> queue:is_index_bloated()
false
> for i = 2, 20000 do queue:remove(task("0" .. i, "blocked")) end return queue:is_index_bloated()
true
> queue:remove(task("01", "blocked")) return queue:is_index_bloated()
false
]=])

check("tasks.store", "writes records one by one if their batch fails, and shrinks them if necessary", [=[
> store = m.new { prefix = "t", kinds = {} }
>> function node.kv.txn() return not next(errors) and { { index = 5 }, { index = 5 } } or nil end
>> function node.kv.set(key, _, options)
>>   if errors[key] and not options.reserve then return nil, { code = errors[key] } end
>>   return { index = 6 }
>> end
>> function write(output)
>>   local writes = {}
>>   for i, id in ipairs { "a", "b" } do
>>     writes[i] = m.change({ id = id, value = {} }, { output = output })
>>   end
>>   return store:write_all(writes), writes[1].err or writes[1].value, writes[2].version
>> end
> errors = {} return write "x"
5 {output=x} 5
> errors = { ["t/task/a"] = "conflict" } return write "x"
6 {code=conflict} 6
> errors = { ["t/task/a"] = "quota_exceeded" } return write "x"
6 {output=x} 6
> write(("x"):rep(1024))
6 {error=cannot store the result and output: the state quota is exhausted} 6
> function node.kv.set(_, value) return value.output and error(problem, 0) or { index = 7 } end
> problem = "not enough memory" return write "x"
nil {code=busy message=not enough memory} nil
> store.report = function() end problem = "nested too deeply" return select(2, write "x").state
failed
]=])

check("tasks.runner", "changes a task only while its attempt is assigned to this node", [=[
> store = {}
>> function store.read()
>>   local read = table.remove(reads, 1)
>>   return not read.code and read.value and read or nil, read.code and read
>> end
>> function store.write(_, current, changes)
>>   local code = table.remove(errors, 1)
>>   written[#written + 1] = current.version
>>   return not code and { value = changes } or nil, { code = code }
>> end
>> function task(version, owner, attempt)
>>   return { phase = "active", version = version, value = { node = owner or "n1", attempt = attempt or 1 } }
>> end
>> runner = m.new({ prefix = "t" }, {}, store, { slots = 1 })
>> function update(codes, ...)
>>   local run, start_ms = { task = task(1), attempt = 1 }, mk.time.now_ms()
>>   errors, reads, written = codes, { ... }, {}
>>   runner:update(run, function() return { state = "done", ended_ms = 7 } end)
>>   return written, run.task and run.task.value.state, mk.time.now_ms() - start_ms
>> end
> update {}
{1} done 0
> update({ "conflict" }, task(2, "n2"))
{1} nil 0
> update({ "conflict" }, task(2, "n1", 2))
{1} nil 0
> update({ "conflict" }, {})
{1} nil 0
> update({ "conflict", "timeout", "conflict" }, task(2), { code = "timeout" }, task(3))
{1 2 2 3} done 1000
> function store.report(_, _, value) reported = value end
> update({ "timeout" }, { value = { state = "done", ended_ms = 6 } }), reported
{1} nil
> update({ "timeout" }, { value = { state = "done", ended_ms = 7 } }), reported
{1} {ended_ms=7 state=done}
> runner.process = "this"
>> runner.saved = { a = { attempt = 2, process = "saved", outcome = { code = 3 } } }
>> function inherit(process, attempt)
>>   return runner:inherited_outcome { id = "a", value = { process = process, attempt = attempt } }
>> end
> inherit("this", 2), inherit("saved", 2)
nil {code=3}
> inherit("saved", 3).lost, inherit("other", 2).lost
true true
]=])
