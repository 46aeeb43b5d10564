-- Output of the subcommands for keys, state machines, cron jobs and tasks.
local fake_cli = require "lib.fake_cli"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.requires "sim"

local failure, sequence, NOW_MS = fake_cli.failure, fake_cli.sequence, fake_cli.NOW_MS

-- Returns a function that answers range requests from a table of values by key.
local function serve_keys(values)
  return function(args)
    local items = {}
    for key, value in pairs(values) do
      if key:sub(1, #args.prefix) == args.prefix then items[#items + 1] = { key = key, value = value } end
    end
    table.sort(items, function(a, b) return a.key < b.key end)
    return { items = items }
  end
end

t.describe("kv", function()
  local function parse_fence(text)
    local lock, token = text:match "^(%a+):(%d+)$"
    return tonumber(token or text), lock
  end

  t.it("reads and writes single keys", function()
    local cli = fake_cli.new({ ["kv set"] = { version = 7 }, ["kv delete"] = {},
      ["kv get"] = sequence({ version = 1, value = "text" }, { version = 1, value = { 1 } },
        { version = 1, value = 2 }, {}),
      range = sequence({ items = { { version = 1, value = "old\n" } } }, { items = {} }),
    }, { parse_fence = parse_fence, is_terminal = true })
    cli.lists_reads = true
    cli:run("kv get a --read=local", "kv get a", "kv get a --output=json", "kv get a",
      "kv get a --revision=3 --output=simple", "kv get a --revision=3", "kv get a --revision=x")
    cli:run("kv put a 1 --if-version=0", "kv put a [1] --json --output=json",
      "kv put a null --json --output=simple",
      "kv put a { --json", "kv put a 1 --fence=job:4", "kv del a --fence=4")
    local inherited = { MOONKEEPER_FENCE = "4", MOONKEEPER_FENCE_KEY = "lock/a" }
    function os.getenv(name) return inherited[name] end -- luacheck: ignore 122
    cli:run("kv del a --fence=4", "kv del a --fence=5")
    cli:expect [[
$ kv get a --read=local
> query kv get {key=a} {read=local timeout_ms=5000}
text
$ kv get a
> query kv get {key=a} {timeout_ms=5000}
print: {1}
$ kv get a --output=json
> query kv get {key=a} {timeout_ms=5000}
print: {value=2 version=1}
$ kv get a
> query kv get {key=a} {timeout_ms=5000}
error (not_found): key "a" not found
exit 1
$ kv get a --revision=3 --output=simple
> range {key=a revision=3} {timeout_ms=5000}
old
$ kv get a --revision=3
> range {key=a revision=3} {timeout_ms=5000}
error (not_found): key "a" not found
exit 1
$ kv get a --revision=x
usage: invalid --revision "x": must be a log index
exit 2
$ kv put a 1 --if-version=0
> propose kv set {if_version=0 key=a value=1} {id=ID timeout_ms=5000}
ok (version 7)
$ kv put a [1] --json --output=json
> propose kv set {key=a value={1}} {id=ID timeout_ms=5000}
print: {version=7}
$ kv put a null --json --output=simple
> propose kv set {key=a value=null} {id=ID timeout_ms=5000}
$ kv put a { --json
usage: VALUE: invalid JSON
exit 2
$ kv put a 1 --fence=job:4
> propose kv set {fence={name=job token=4} key=a value=1} {id=ID timeout_ms=5000}
ok (version 7)
$ kv del a --fence=4
> propose kv delete {key=a} {fence=4 id=ID timeout_ms=5000}
ok
$ kv del a --fence=4
> propose kv delete {key=a} {fence=4 fence_key=lock/a id=ID timeout_ms=5000}
ok
$ kv del a --fence=5
> propose kv delete {key=a} {fence=5 id=ID timeout_ms=5000}
ok
]]
  end)

  t.it("deletes a prefix in batches", function()
    local more = { deleted = { "a", "b" }, more = true }
    local cli = fake_cli.new({ ["kv delete_range"] = sequence(more, { deleted = { "c" } }, { deleted = {} },
      more,
      failure "timeout") }, { parse_fence = parse_fence })
    cli:run("kv del a --prefix", "kv del a --prefix --output=json", "kv del a --prefix", "kv del a --prefix",
      "kv del a --prefix --fence=1")
    cli:expect [[
$ kv del a --prefix
> propose kv delete_range {limit=1000 prefix=a} {id=ID timeout_ms=5000}
> propose kv delete_range {limit=1000 prefix=a} {id=ID timeout_ms=5000}
3 deleted
$ kv del a --prefix --output=json
> propose kv delete_range {limit=1000 prefix=a} {id=ID timeout_ms=5000}
{"deleted":0}
$ kv del a --prefix
> propose kv delete_range {limit=1000 prefix=a} {id=ID timeout_ms=5000}
> propose kv delete_range {limit=1000 prefix=a} {id=ID timeout_ms=5000}
2 deleted
error (timeout): timeout
exit 1
$ kv del a --prefix
> propose kv delete_range {limit=1000 prefix=a} {id=ID timeout_ms=5000}
error (timeout): timeout
exit 1
$ kv del a --prefix --fence=1
usage: deleting a prefix is not atomic, so --prefix cannot be used with --fence
exit 2
]]
  end)

  t.it("lists all pages", function()
    local function item(key, value) return { key = key, value = value, version = 1 } end
    local cli = fake_cli.new { range = { items = { item("a", "text"), item("b", "") }, cursor = 4, offset = 2,
      count = 5 },
      range_next = { items = { item("c", { 1 }), item("d", "a\0") }, revision = 9, more = true } }
    cli.lists_reads = true
    cli:run("kv list", "kv list p --limit=4 --after=a --revision=9 --output=json", "kv list --output=simple",
      "kv list --count", "kv list --count --output=json", "kv list --count --limit=1", "kv list --limit=0")
    cli:expect [[
$ kv list
> range {prefix=""} {timeout_ms=5000}
> range_next 4 2
KEY|>VERSION|VALUE
a|1|text
b|1|""
c|1|[1]
d|1|"a\u0000"
$ kv list p --limit=4 --after=a --revision=9 --output=json
> range {after=a limit=4 prefix=p revision=9} {timeout_ms=5000}
> range_next 4 2
{"index":9,"items":[{"key":"a","value":"text","version":1},{"key":"b","value":"","version":1},{"key":"c","valu
    e":[1],"version":1},{"key":"d","value":"a\u0000","version":1}],"next":"d"}
$ kv list --output=simple
> range {keys_only=true prefix=""} {timeout_ms=5000}
> range_next 4 2
a
b
c
d
$ kv list --count
> range {count_only=true prefix=""} {timeout_ms=5000}
> range_next 4 2
5
$ kv list --count --output=json
> range {count_only=true prefix=""} {timeout_ms=5000}
> range_next 4 2
{"count":5}
$ kv list --count --limit=1
usage: --count cannot be combined with --limit
exit 2
$ kv list --limit=0
usage: invalid --limit "0": must be a positive integer
exit 2
]]
    cli.replies.range = { items = { item("a", "x" .. ("é"):rep(200)) } }
    cli:run("kv list", "kv list --after=" .. ("a"):rep(1025))
    t.match(table.concat(cli.out.parts), "\na|1|x" .. ("é"):rep(127) .. "\n.*exceeds the maximum key length")
  end)

  t.it("watches until the history is compacted", function()
    local cli = fake_cli.new { barrier = 6, changes = sequence(
      { changes = { { index = 7 }, { index = 7 }, { index = 8 } }, next = 9 }, { compacted = 20 }) }
    cli:run("kv watch a", "kv watch --from=3", "kv watch --from=0")
    cli:expect [[
$ kv watch a
> barrier 5000
> changes a 7 2501
{"index":7,"last":false}
{"index":7,"last":true}
{"index":8,"last":true}
> changes a 9 2501
error (not_found): changes before revision 20 have been compacted; read the keys again
exit 1
$ kv watch --from=3
> changes "" 3 2501
error (not_found): changes before revision 20 have been compacted; read the keys again
exit 1
$ kv watch --from=0
usage: invalid --from "0": must be a log index
exit 2
]]
  end)
end)

t.it("propose and query pass their arguments and options", function()
  local cli = fake_cli.new { ["m c"] = { ok = true } }
  cli.lists_reads = true
  cli:run("propose m c", "propose m c [1] --id=k --no-forward --fence=3", "propose m c {",
    "query m c 1 --read=lease")
  cli:expect [[
$ propose m c
> propose m c nil {forward=true id=ID timeout_ms=5000}
print: {ok=true}
$ propose m c [1] --id=k --no-forward --fence=3
> propose m c {1} {fence=3 forward=false id=k timeout_ms=5000}
print: {ok=true}
$ propose m c {
usage: ARGS: invalid JSON; for example '{"key":"a"}'
exit 2
$ query m c 1 --read=lease
> query m c 1 {read=lease timeout_ms=5000}
print: {ok=true}
]]
end)

t.describe("machines", function()
  t.it("lists, loads and removes state machines", function()
    local cli = fake_cli.new({ load = { version = 2 },
      ["m mk.remove"] = sequence(true, failure "not_found", true, failure "denied"),
      machines = { { name = "a", version = 1, hash = "h" },
        { name = "b", version = 1, hash = "h", state = "migrating" } },
      ["m mk.status"] = sequence({ state = "migrating" }, { state = "migrating" }, { state = "ready" }),
    }, { read_machine = function(path) return "source", "m", tonumber(path) end })
    cli:run("machines list", "machines load 2", "machines load 1", "machines load 2 --output=json")
    cli.replies["m mk.status"] = { state = "migrating", error = "broken" }
    cli:run "machines load 2"
    cli.replies["m mk.status"] = sequence({ state = "removing" }, failure "not_found", {})
    cli:run("machines remove m", "machines remove m", "machines remove m --output=json", "machines remove m")
    cli:expect [[
$ machines list
> machines
MACHINE|>VERSION|SOURCE HASH|STATE
a|1|h|ready
b|1|h|migrating
$ machines load 2
> load source {timeout_ms=5000}
! m: migrating; this continues if the command is interrupted
m: version 2 is installed
$ machines load 1
> load source {timeout_ms=5000}
m: version 2 is installed; ignoring older version 1
$ machines load 2 --output=json
> load source {timeout_ms=5000}
print: {version=2}
$ machines load 2
> load source {timeout_ms=5000}
error (rejected): state machine m cannot migrate its data: broken
  try: moonkeeper status
exit 1
$ machines remove m
> propose m mk.remove nil {id=ID timeout_ms=5000}
! m: removing; this continues if the command is interrupted
m: removed
$ machines remove m
> propose m mk.remove nil {id=ID timeout_ms=5000}
error (not_found): not_found
exit 1
$ machines remove m --output=json
> propose m mk.remove nil {id=ID timeout_ms=5000}
print: {name=m}
$ machines remove m
> propose m mk.remove nil {id=ID timeout_ms=5000}
error (denied): denied
exit 1
]]
  end)

  t.it("dumps data that spans pages, unless it keeps changing", function()
    local index, step = 0, 0
    local cli = fake_cli.new { ["m mk.dump"] = function(_, _, args)
      index = index + step
      if args.from then
        return { index = index, entries = { { { "list", 2 }, "b" }, { { "new", 5 }, true } } }
      end
      return { index = index, next = "cursor", entries = { { { "empty" }, mk.array {}, true },
        { { "list" }, mk.array {}, true }, { { "list", 1 }, { 1 } } } }
    end }
    cli:run "machines dump m"
    step = 1
    cli:run "machines dump m"
    t.eq(index, 10, "five attempts")
    cli:run "machines dump m --force"
    t.eq(index, 12, "one attempt")
    cli:expect [[
$ machines dump m
{
  "empty": [],
  "list": [
    [1],
    "b"
  ],
  "new": {
    "5": true
  }
}
$ machines dump m
error (conflict): cannot dump state machine m: commands keep changing its data
  try: --force to accept an inconsistent copy, or moonkeeper backup
exit 1
$ machines dump m --force
! warning: the dump is inconsistent, because m changed while it was read
{
  "empty": [],
  "list": [
    [1],
    "b"
  ],
  "new": {
    "5": true
  }
}
]]
  end)
end)

t.describe("cron", function()
  local function job(fields)
    fields.schedule, fields.considered_ms = fields.schedule or "@hourly", fields.considered_ms or NOW_MS
    return fields
  end

  t.it("lists jobs", function()
    local cli = fake_cli.new { range = serve_keys {
      ["cron/jobs/busy"] = job { running = {}, considered_ms = 0,
        last = { state = "failed", slot_ms = NOW_MS } },
      ["cron/jobs/gone"] = job { removed = true, last = { state = "ok", slot_ms = NOW_MS } },
      ["cron/jobs/gone2"] = job { removed = true, running = { node = "n2" } },
      ["cron/jobs/held"] = job { paused_by = "ann", considered_ms = 0 },
      ["cron/jobs/held2"] = job { paused_by = "ann", queued = 1 },
      ["cron/jobs/later"] = job { considered_ms = 0 },
      ["cron/jobs/idle"] = job { tz = "Asia/Kolkata" },
        ["cron/jobs/late"] = job { considered_ms = NOW_MS - 7200000 },
      ["cron/jobs/queued"] = job { queued = 1 }, ["other/jobs/edited"] = 7, ["one/jobs/a"] = job {},
    } }
    cli:run("cron list", "cron list --output=simple", "cron list --prefix=other", "cron list --prefix=none",
      "cron list --prefix=one --output=json")
    cli:expect [[
$ cron list
JOB|SCHEDULE|ZONE|STATE|NEXT|LAST
busy|@hourly|UTC|running<good>|01-01 01:00|failed 11-14 22:13<bad>
gone|@hourly|UTC|removed<dim>|-<dim>|ok 11-14 22:13<good>
gone2|@hourly|UTC|running on n2 (removed)<good>|-<dim>|-<dim>
held|@hourly|UTC|paused by ann<warn>|-<dim>|-<dim>
held2|@hourly|UTC|queued (paused)<warn>|-<dim>|-<dim>
idle|@hourly|Asia/Kolkata|waiting<plain>|11-14 22:30|-<dim>
late|@hourly|UTC|waiting<plain>|11-14 21:00|-<dim>
later|@hourly|UTC|waiting<plain>|01-01 01:00|-<dim>
queued|@hourly|UTC|queued<warn>|11-14 23:00|-<dim>
! late and 1 other job are overdue; check that the leader runs the cron script: moonkeeper hooks
$ cron list --output=simple
busy
gone
gone2
held
held2
idle
late
later
queued
$ cron list --prefix=other
error (invalid): job edited: cron expression '-': found 1 field, expected 5: minute, hour, day of month,
    month, day of week; its times are shown in UTC
JOB|SCHEDULE|ZONE|STATE|NEXT|LAST
edited|-|UTC|waiting<plain>|-<dim>|-<dim>
$ cron list --prefix=none
error (not_found): no jobs found
  try: moonkeeper apps deploy cron bundled:cron --config FILE, or run moonkeeper dev -c conf/cron.lua
exit 1
$ cron list --prefix=one --output=json
print: {{considered_ms=1700000000000 schedule=@hourly}}
]]
  end)

  t.it("lists the commands that the leader has not applied yet", function()
    local cli = fake_cli.new { range = serve_keys {
      ["cron/jobs/a"] = job { running = { slot = "2", node = "n2" } },
      ["cron/jobs/b"] = job { running = { slot = "2", node = "n2" }, paused_by = "ann" },
    }, ["kv list"] = { items = {
      { key = "mk.control/cron/cron/a", value = { state = "paused", user = "ann" } },
      { key = "mk.control/cron/cron/b", value = { user = "ann" } },
      { key = "mk.control/cron-cancel/cron/a", value = { slot = "2" } },
      { key = "mk.control/cron-cancel/cron/b", value = { slot = "1" } },
    } } }
    cli:run "cron list"
    cli:expect [[
$ cron list
JOB|SCHEDULE|ZONE|STATE|NEXT|LAST
a|@hourly|UTC|stopping on n2 (paused)<warn>|-<dim>|-<dim>
b|@hourly|UTC|running on n2<good>|11-14 23:00|-<dim>
]]
  end)

  t.it("shows the history of a job and requests a run", function()
    local keys = { ["cron/jobs/report"] = job {} }
    local function add_run(run)
      run.slot_ms, keys[#keys + 1] = NOW_MS, true
      keys["cron/runs/report/" .. #keys] = run
    end
    local cli = fake_cli.new { whoami = "ops", ["kv create"] = { key = "k" }, range = function(args)
      local values = {}
      for key, value in pairs(keys) do values[tostring(key)] = value end
      return serve_keys(values)(args)
    end }
    add_run { state = "ok", node = "n1", attempt = 1, code = 0, started_ms = NOW_MS, ended_ms = NOW_MS + 1500,
      output = "x" }
    cli:run("cron history report", "cron history report --output=json")
    add_run { state = "timeout", node = "n1", reason = "too slow", started_ms = NOW_MS,
      ended_ms = NOW_MS - 1 }
    add_run { state = "ok", node = "n1", started_ms = NOW_MS, ended_ms = NOW_MS + 9000, duration_ms = 200 }
    add_run { state = "failed", node = "n1", err = "not found" }
    add_run { state = "failed", node = "n2", signal = "KILL", output = "one\ntwo\tthree" }
    add_run { state = "missed" }
    add_run { state = "running", node = "n2", started_ms = NOW_MS }
    cli:run("cron history report", "cron history repotr", "cron run other", "cron run report",
      "cron run report --output=json")
    cli:expect [[
$ cron history report
SLOT|STATE|>ATTEMPT|NODE|STARTED|>DURATION|EXIT
11-14 22:13|ok<good>|1|n1|11-14 22:13|1.5 s|code 0
$ cron history report --output=json
print: {{attempt=1 code=0 ended_ms=1700000001500 node=n1 output=x slot_ms=1700000000000
    started_ms=1700000000000 state=ok}}
$ cron history report
SLOT|STATE|>ATTEMPT|NODE|STARTED|>DURATION|EXIT
11-14 22:13|ok<good>|1|n1|11-14 22:13|1.5 s|code 0
11-14 22:13|timeout<bad>|0|n1|11-14 22:13|-<dim>|too slow
11-14 22:13|ok<good>|0|n1|11-14 22:13|0.2 s|-
11-14 22:13|failed<bad>|0|n1|-<dim>|-<dim>|not found
11-14 22:13|failed<bad>|0|n2|-<dim>|-<dim>|signal KILL
11-14 22:13|missed<warn>|0|-|-<dim>|-<dim>|-
11-14 22:13|running<good>|0|n2|11-14 22:13|-<dim>|-

Output of the last attempt:
  one
  two three
$ cron history repotr
error (not_found): unknown job "repotr"; did you mean "report"?
  try: moonkeeper cron list
exit 1
$ cron run other
error (not_found): unknown job "other"
  try: moonkeeper cron list
exit 1
$ cron run report
> whoami
> propose kv create {prefix=cron/requests/report/ value={user=ops}} {id=ID timeout_ms=5000}
run requested; check its status with: moonkeeper cron history report
$ cron run report --output=json
> whoami
> propose kv create {prefix=cron/requests/report/ value={user=ops}} {id=ID timeout_ms=5000}
print: {key=k}
]]
  end)

  t.it("pauses, resumes and cancels, and waits for the leader to act", function()
    local keys = { ["cron/jobs/a"] = job { running = {} }, ["cron/jobs/ab"] = job { removed = true },
      ["own/jobs/a"] = job {}, ["mk.control/cron/cron/deleted"] = { state = "paused" },
      ["cron/runs/a/1"] = { slot = "1", state = "queued" },
      ["cron/runs/a/2"] = { slot = "2", state = "running", node = "n2" },
      ["cron/runs/a/3"] = { slot = "3", state = "queued" } }
    local effects = { ["mk.control/cron/cron/a"] = function(record)
      keys["cron/jobs/a"].paused_by = record.state and record.user
    end, ["mk.control/cron-cancel/cron/a"] = function(record)
      keys["cron/runs/a/" .. record.slot] = { canceled_by = record.user }
      if record.slot == "3" then keys["cron/runs/a/3"] = { state = "ok", ended_ms = 1 } end
    end }
    local cli = fake_cli.new { range = serve_keys(keys), whoami = "ann",
      ["kv get"] = function(_, _, args) return { value = keys[args.key] } end,
      ["kv set"] = function(_, _, args)
        keys[args.key] = args.value
        if effects[args.key] then effects[args.key](args.value) end
        return { version = 1 }
      end }
    cli:run("cron resume a", "cron pause a", "cron resume a --output=json", "cron pause ab", "cron resume b",
      "cron resume deleted", "cron pause a --prefix=own", "cron cancel a", "cron cancel a", "cron cancel a",
      "cron cancel a")
    cli:expect [[
$ cron resume a
a is not paused
$ cron pause a
> whoami
> propose kv set {key=mk.control/cron/cron/a value={action=paused the cron job a at_ms=1700000000000
    state=paused subject=cron job a undo=cron resume a user=ann}} {id=ID timeout_ms=5000}
a is paused; to stop the run in progress, use: moonkeeper cron cancel a
$ cron resume a --output=json
> whoami
> propose kv set {key=mk.control/cron/cron/a value={action=resumed the cron job a at_ms=1700000000000
    user=ann}} {id=ID timeout_ms=5000}
print: {action=resumed the cron job a at_ms=1700000000000 user=ann}
$ cron pause ab
error (not_found): cannot pause ab: the job has been removed
exit 1
$ cron resume b
error (not_found): unknown job "b"; did you mean "a"?
  try: moonkeeper cron list
exit 1
$ cron resume deleted
> whoami
> propose kv set {key=mk.control/cron/cron/deleted value={action=resumed the cron job deleted
    at_ms=1700000000000 user=ann}} {id=ID timeout_ms=5000}
deleted is resumed
$ cron pause a --prefix=own
> whoami
> propose kv set {key=mk.control/cron/own/a value={action=paused the cron job a (prefix own)
    at_ms=1700000000000 state=paused subject=cron job a (prefix own) undo=cron resume a --prefix own
    user=ann}} {id=ID timeout_ms=5000}
error (timeout): the command is recorded, but no leader has confirmed it yet; the leader may be handing over,
    or may not run the cron script
  try: moonkeeper status
exit 1
$ cron cancel a
> whoami
> propose kv set {key=mk.control/cron-cancel/cron/a value={action=canceled the run 2 of the cron job a
    at_ms=1700000003000 slot=2 user=ann}} {id=ID timeout_ms=5000}
stopping the run 2 on n2
$ cron cancel a
> whoami
> propose kv set {key=mk.control/cron-cancel/cron/a value={action=canceled the run 1 of the cron job a
    at_ms=1700000003000 slot=1 user=ann}} {id=ID timeout_ms=5000}
canceled the queued run 1
$ cron cancel a
> whoami
> propose kv set {key=mk.control/cron-cancel/cron/a value={action=canceled the run 3 of the cron job a
    at_ms=1700000003000 slot=3 user=ann}} {id=ID timeout_ms=5000}
error (conflict): cannot cancel the run 3: it has just ended as ok
exit 1
$ cron cancel a
error (not_found): cannot cancel a run of a: none is running or queued
  try: moonkeeper cron history a
exit 1
]]
  end)

  t.it("previews schedules", function()
    local jobs = { { name = "a", schedule = "0 */8 * * *" }, { name = "b", schedule = "30 6 * * *" } }
    local files = { app = { jobs = jobs }, node = { apps = { {}, { config = { jobs = jobs } } } }, none = {},
      broken = { apps = { { config = { jobs = { { name = "a", schedule = "x" } } } } } } }
    local cli = fake_cli.new({ range = serve_keys { ["cron/jobs/a"] = job {},
      ["cron/jobs/b"] = job { schedule = "x" } } },
      { read_config = function(path) return files[path] end })
    cli:run("cron simulate --config=app", "cron simulate a --config=node --from=24 --to=36",
      "cron simulate --limit=1",
      "cron simulate --limit=x", "cron simulate --config=none", "cron simulate --config=broken")
    local new_schedule, changes = cli.core.schedule, { 3600, -1800 }
    function cli.core.schedule(...)
      local schedule = new_schedule(...)
      function schedule.clock_change() return table.remove(changes, 1) or 0 end
      return schedule
    end
    cli:run "cron simulate a --config=app"
    cli:expect [[
$ cron simulate --config=app
TIME|ZONE|JOB|CLOCKS
11-15 00:00|UTC|a|
11-15 06:30|UTC|b|
11-15 08:00|UTC|a|
11-15 16:00|UTC|a|
$ cron simulate a --config=node --from=24 --to=36
TIME|ZONE|JOB|CLOCKS
11-16 00:00|UTC|a|
11-16 08:00|UTC|a|
$ cron simulate --limit=1
error (invalid): job b: cron expression 'x': found 1 field, expected 5: minute, hour, day of month, month, day
    of week; its times are shown in UTC
TIME|ZONE|JOB|CLOCKS
11-14 23:00|UTC|a|
! showing 1 slot; increase --limit to see more
$ cron simulate --limit=x
usage: --limit must be a non-negative integer, got "x"
exit 2
$ cron simulate --config=none
error (not_found): none: no application defines jobs
exit 1
$ cron simulate --config=broken
error (invalid): broken: apps[1].config.jobs[1]: cron expression 'x': found 1 field, expected 5: minute, hour,
    day of month, month, day of week
exit 1
$ cron simulate a --config=app
TIME|ZONE|JOB|CLOCKS
11-15 00:00|UTC|a|set forward by 60 min<warn>
11-15 08:00|UTC|a|set back by 30 min<warn>
11-15 16:00|UTC|a|
]]
  end)
end)

t.describe("tasks", function()
  t.it("submits only tasks that a node offers to run", function()
    local cli = fake_cli.new { ["kv create"] = { key = "tasks/task/000000000000002a" }, range = serve_keys {
      ["tasks/node/n1"] = { kinds = { "resize", "mail" }, labels = {} }, ["tasks/node/n2"] = 7,
      ["tasks2/node/n1"] = { kinds = {}, labels = { "gpu" } } },
      status = { members = { { id = "n1" }, { id = "n2" } } },
      ["kv list"] = { items = { { key = "mk.control/node/n1/labels", value = { labels = { "ssd" } } } } } }
    cli:run("tasks submit mail --retries=2 --run-timeout=5s --args=[1] --exclusive --movable",
      "tasks submit --prefix=tasks2 --label=gpu --output=json -- echo a", "tasks submit echo a",
        "tasks submit mial",
      "tasks submit resiz", "tasks submit mail --label=gpu", "tasks submit mail --prefix=none",
      "tasks submit mail --retries=x", "tasks submit mail --retries=1000000000",
        "tasks submit mail --run-timeout=x",
      "tasks submit mail --args={", "tasks submit mail --label=ssd --nodes=n1,n2",
      "tasks submit mail --nodes=n1,n3")
    cli:expect [[
$ tasks submit mail --retries=2 --run-timeout=5s --args=[1] --exclusive --movable
> propose kv create {prefix=tasks/task/ value={args={1} attempt=0 exclusive=true kind=mail movable=true
    retries=2 state=queued timeout_ms=5000}} {id=ID timeout_ms=5000}
2a
$ tasks submit --prefix=tasks2 --label=gpu --output=json -- echo a
> propose kv create {prefix=tasks2/task/ value={argv={echo a} attempt=0 label=gpu state=queued}} {id=ID
    timeout_ms=5000}
print: {key=tasks/task/000000000000002a}
$ tasks submit echo a
usage: expected one KIND, or a command after --: tasks submit -- echo ...
exit 2
$ tasks submit mial
error (not_found): unknown kind "mial"; available: mail, resize
exit 1
$ tasks submit resiz
error (not_found): unknown kind "resiz"; did you mean "resize"?
exit 1
$ tasks submit mail --label=gpu
error (not_found): no node has the label "gpu"; available: ssd
exit 1
$ tasks submit mail --prefix=none
error (not_found): no node is running the tasks script
  try: add { script = "bundled:tasks" } to apps, or run moonkeeper dev -c conf/tasks.lua
exit 1
$ tasks submit mail --retries=x
usage: invalid --retries "x": must be an integer between 0 and 999999999
exit 2
$ tasks submit mail --retries=1000000000
usage: invalid --retries "1000000000": must be an integer between 0 and 999999999
exit 2
$ tasks submit mail --run-timeout=x
usage: --run-timeout must be a duration such as 30s or 5m, got "x"
exit 2
$ tasks submit mail --args={
usage: --args: invalid JSON
exit 2
$ tasks submit mail --label=ssd --nodes=n1,n2
> propose kv create {prefix=tasks/task/ value={attempt=0 kind=mail labels={ssd} nodes={n1 n2} state=queued}}
    {id=ID timeout_ms=5000}
2a
$ tasks submit mail --nodes=n1,n3
error (not_found): cannot restrict the task to n3: it is not a member; the members are n1, n2
exit 1
]]
  end)

  t.it("lists tasks", function()
    local cli = fake_cli.new { range = serve_keys {
      ["tasks/task/01"] = { state = "done", kind = "mail", node = "n1", attempt = 1, code = 3 },
      ["tasks/task/02"] = { state = "failed", argv = { "echo", 1 }, code = 3 },
      ["tasks/task/03"] = { state = "failed", signal = "KILL" },
        ["tasks/task/04"] = { state = "queued", error = "lost" },
      ["tasks/task/05"] = { state = "running", code = 0 }, ["tasks/task/06"] = 7,
    } }
    cli:run("tasks list", "tasks list --state=failed --output=simple",
      "tasks list --state=running --output=json",
      "tasks list --state=faild", "tasks list --state=x")
    cli:expect [[
$ tasks list
ID|STATE|NODE|>ATTEMPT|COMMAND|ERROR
1|done<>|n1|1|mail|<dim>
2|failed<bad>||0|echo 1|exit code 3<dim>
3|failed<bad>||0||terminated by signal KILL<dim>
4|queued<>||0||lost<dim>
5|running<good>||0||<dim>
6|<>||0||<dim>
$ tasks list --state=failed --output=simple
2
3
$ tasks list --state=running --output=json
print: {{code=0 id=5 state=running}}
$ tasks list --state=faild
usage: invalid --state "faild": use queued, assigned, running, done, failed or canceled; did you mean failed?
exit 2
$ tasks list --state=x
usage: invalid --state "x": use queued, assigned, running, done, failed or canceled
exit 2
]]
  end)

  t.it("shows, cancels and retries a task", function()
    local function task(state)
      return { version = 3, value = { state = state, kind = "mail", args = 1, attempt = 2, retries = 1,
        label = mk.null,
        failures = 2 } }
    end
    local cli = fake_cli.new { ["kv get"] = task "failed", ["kv set"] = sequence(failure "conflict", {}) }
    cli:run("tasks show 2a", "tasks show 2g", "tasks show 12345678901234567", "tasks cancel 2a",
      "tasks retry 2a")
    cli.replies["kv get"] = sequence(task "queued", task "assigned", task "running", task "running",
      task "running", {})
    cli:run("tasks cancel 2a", "tasks cancel 2a", "tasks cancel 2a", "tasks cancel 2a --output=json",
      "tasks retry 2a",
      "tasks show 2a")
    cli:expect [[
$ tasks show 2a
print: {args=1 attempt=2 failures=2 kind=mail label=null retries=1 state=failed}
$ tasks show 2g
usage: invalid task ID "2g"; see moonkeeper tasks list
exit 2
$ tasks show 12345678901234567
usage: invalid task ID "12345678901234567"; see moonkeeper tasks list
exit 2
$ tasks cancel 2a
error (conflict): task 2a has already failed
exit 1
$ tasks retry 2a
> propose kv set {if_version=3 key=tasks/task/000000000000002a value={args=1 attempt=2 kind=mail retries=1
    state=queued}} {id=ID timeout_ms=5000}
> propose kv set {if_version=3 key=tasks/task/000000000000002a value={args=1 attempt=2 kind=mail retries=1
    state=queued}} {id=ID timeout_ms=5000}
queued
$ tasks cancel 2a
> propose kv set {if_version=3 key=tasks/task/000000000000002a value={args=1 attempt=2 cancel=true failures=2
    kind=mail label=null retries=1 state=queued}} {id=ID timeout_ms=5000}
canceled
$ tasks cancel 2a
> propose kv set {if_version=3 key=tasks/task/000000000000002a value={args=1 attempt=2 cancel=true failures=2
    kind=mail label=null retries=1 state=assigned}} {id=ID timeout_ms=5000}
stopping
$ tasks cancel 2a
> propose kv set {if_version=3 key=tasks/task/000000000000002a value={args=1 attempt=2 cancel=true failures=2
    kind=mail label=null retries=1 state=running}} {id=ID timeout_ms=5000}
stopping
$ tasks cancel 2a --output=json
> propose kv set {if_version=3 key=tasks/task/000000000000002a value={args=1 attempt=2 cancel=true failures=2
    kind=mail label=null retries=1 state=running}} {id=ID timeout_ms=5000}
$ tasks retry 2a
error (conflict): task 2a is already running
exit 1
$ tasks show 2a
error (not_found): no such task: 2a
  try: moonkeeper tasks list
exit 1
]]
    cli.replies = { ["kv get"] = task "queued", whoami = "ann",
      ["kv set"] = sequence(failure "denied", failure "denied", failure "conflict") }
    cli:run("tasks cancel 2a", "tasks cancel 2a")
    t.match(table.concat(cli.out.parts), "error %(denied%).*too many concurrent changes")
  end)
end)
