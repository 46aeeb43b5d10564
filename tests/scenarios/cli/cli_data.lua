-- Output of the subcommands for keys and state machines.
local fake_cli = require "lib.fake_cli"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.requires "sim"

local failure, sequence = fake_cli.failure, fake_cli.sequence

t.describe("kv", function()
  local function parse_fence(text)
    local lock, token = text:match "^(%a+):(%d+)$"
    return tonumber(token or text), lock
  end

  t.it("reads and writes single keys", function()
    local cli = fake_cli.new({
      ["kv set"] = { version = 7 },
      ["kv delete"] = sequence({ deleted = true }, { deleted = false }),
      ["kv get"] = sequence(
        { version = 1, value = "text" },
        { version = 1, value = { 1 } },
        { version = 1, value = 2 },
        {}
      ),
      range = sequence({ items = { { version = 1, value = "old\n" } } }, { items = {} }),
    }, { parse_fence = parse_fence, is_terminal = true })
    cli.lists_reads = true
    cli:run(
      "kv get a --read=local",
      "kv get a",
      "kv get a --output=json",
      "kv get a",
      "kv get a --revision=3 --output=simple",
      "kv get a --revision=3",
      "kv get a --revision=x"
    )
    cli:run(
      "kv set a 1 --if-version=0",
      "kv set a [1] --json --output=json",
      "kv set a null --json --output=simple",
      "kv set a { --json",
      "kv set a 1 --fence=job:4",
      "kv delete a --fence=4"
    )
    local inherited = { MOONKEEPER_FENCE = "4", MOONKEEPER_FENCE_KEY = "lock/a" }
    function os.getenv(name) -- luacheck: ignore 122
      return inherited[name]
    end
    cli:run("kv delete a --fence=4", "kv delete a --fence=5")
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
$ kv set a 1 --if-version=0
> propose kv set {if_version=0 key=a value=1} {id=ID timeout_ms=5000}
ok (version 7)
$ kv set a [1] --json --output=json
> query kv get {key=a} {timeout_ms=5000}
> propose kv set {key=a value={1}} {id=ID timeout_ms=5000}
print: {changed=true version=7}
$ kv set a null --json --output=simple
> propose kv set {key=a value=null} {id=ID timeout_ms=5000}
$ kv set a { --json
usage: VALUE: invalid JSON
exit 2
$ kv set a 1 --fence=job:4
> propose kv set {fence={name=job token=4} key=a value=1} {id=ID timeout_ms=5000}
ok (version 7)
$ kv delete a --fence=4
> propose kv delete {key=a} {fence=4 id=ID timeout_ms=5000}
ok
$ kv delete a --fence=4
> propose kv delete {key=a} {fence=4 fence_key=lock/a id=ID timeout_ms=5000}
ok (the key did not exist)
$ kv delete a --fence=5
> propose kv delete {key=a} {fence=5 id=ID timeout_ms=5000}
ok (the key did not exist)
]]
  end)

  t.it("deletes a prefix in batches", function()
    local more = { deleted = { "a", "b" }, more = true }
    local cli = fake_cli.new({
      ["kv delete_range"] = sequence(
        more,
        { deleted = { "c" } },
        { deleted = {} },
        more,
        failure "timeout"
      ),
      ["kv mk.dump"] = failure "denied",
      range = { items = { { key = "a" }, { key = "ab" } } },
    }, {
      parse_fence = parse_fence,
      overlaps_reserved_keys = function()
        return false
      end,
    })
    cli:run(
      "kv delete a --prefix",
      "kv delete a --prefix --output=json",
      "kv delete a --prefix",
      "kv delete a --prefix",
      "kv delete a --prefix --fence=1"
    )
    cli:expect [[
$ kv delete a --prefix
> propose kv delete_range {limit=1000 prefix=a} {id=ID timeout_ms=5000}
> propose kv delete_range {limit=1000 prefix=a} {id=ID timeout_ms=5000}
3 deleted
$ kv delete a --prefix --output=json
> propose kv delete_range {limit=1000 prefix=a} {id=ID timeout_ms=5000}
print: {changed=false deleted=0}
$ kv delete a --prefix
> propose kv delete_range {limit=1000 prefix=a} {id=ID timeout_ms=5000}
> propose kv delete_range {limit=1000 prefix=a} {id=ID timeout_ms=5000}
2 deleted
error (timeout): timeout
exit 1
$ kv delete a --prefix
> propose kv delete_range {limit=1000 prefix=a} {id=ID timeout_ms=5000}
error (timeout): timeout
exit 1
$ kv delete a --prefix --fence=1
usage: deleting a prefix is not atomic, so --prefix cannot be used with --fence
exit 2
]]
  end)

  t.it("lists all pages", function()
    local function item(key, value)
      return { key = key, value = value, version = 1 }
    end
    local cli = fake_cli.new {
      range = {
        items = { item("a", "text"), item("b", "") },
        cursor = 4,
        offset = 2,
        count = 5,
      },
      range_next = { items = { item("c", { 1 }), item("d", "a\0") }, revision = 9, more = true },
    }
    cli.lists_reads = true
    cli:run(
      "kv list",
      "kv list p --limit=4 --after=a --revision=9 --output=json",
      "kv list --output=simple",
      "kv list --count",
      "kv list --count --output=json",
      "kv list --count --limit=1",
      "kv list --limit=0"
    )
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
    t.match(
      table.concat(cli.out.parts),
      "\na|1|x" .. ("é"):rep(127) .. "\n.*exceeds the maximum key length"
    )
  end)

  t.it("watches until the history is compacted", function()
    local cli = fake_cli.new {
      barrier = 6,
      changes = sequence(
        { changes = { { index = 7 }, { index = 7 }, { index = 8 } }, next = 9 },
        { compacted = 20 }
      ),
    }
    cli:run("kv watch a", "kv watch --from-index=3", "kv watch --from-index=0")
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
$ kv watch --from-index=3
> changes "" 3 2501
error (not_found): changes before revision 20 have been compacted; read the keys again
exit 1
$ kv watch --from-index=0
usage: invalid --from-index "0": must be a log index
exit 2
]]
  end)
end)

t.it("propose and query pass their arguments and options", function()
  local cli = fake_cli.new { ["m c"] = { ok = true } }
  cli.lists_reads = true
  cli:run(
    "propose m c",
    "propose m c [1] --idempotency-key=k --no-forward --fence=3",
    "propose m c {",
    "query m c 1 --read=lease"
  )
  cli:expect [[
$ propose m c
> propose m c nil {forward=true id=ID timeout_ms=5000}
print: {ok=true}
$ propose m c [1] --idempotency-key=k --no-forward --fence=3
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
    local cli = fake_cli.new({
      load = { version = 2 },
      barrier = 9,
      ["m mk.remove"] = sequence(true, failure "not_found", true, failure "denied"),
      machines = {
        { name = "a", version = 1, hash = "h" },
        { name = "b", version = 1, hash = "h", state = "migrating" },
      },
      ["m mk.status"] = sequence(
        { state = "migrating" },
        { state = "migrating" },
        { state = "ready" }
      ),
    }, {
      read_machine = function(path)
        return "source", "m", tonumber(path)
      end,
    })
    cli:run("machines list", "machines load 2", "machines load 1", "machines load 2 --output=json")
    cli.replies["m mk.status"] = { state = "migrating", error = "broken" }
    cli:run "machines load 2"
    cli.replies["m mk.status"] = sequence({ state = "removing" }, failure "not_found", {})
    cli:run(
      "machines remove m",
      "machines remove m",
      "machines remove m --output=json",
      "machines remove m"
    )
    cli:expect [[
$ machines list
> machines
MACHINE|>VERSION|SOURCE HASH|STATE
a|1|h|ready
b|1|h|migrating
$ machines load 2
> barrier 5000
> machines
> load source {timeout_ms=5000}
! m: migrating; this continues if the command is interrupted
m: version 2 is installed
$ machines load 1
> barrier 5000
> machines
> load source {timeout_ms=5000}
error (conflict): cannot load version 1 of m: version 2 is installed
  hint: To return to the older source, give it a higher version
exit 1
$ machines load 2 --output=json
> barrier 5000
> machines
> load source {timeout_ms=5000}
print: {changed=true version=2}
$ machines load 2
> barrier 5000
> machines
> load source {timeout_ms=5000}
error (rejected): state machine m cannot migrate its data: broken
  hint: Run moonkeeper status to find the cause
exit 1
$ machines remove m
> propose m mk.remove nil {id=ID timeout_ms=5000}
! m: removing; this continues if the command is interrupted
m: removed
$ machines remove m
> propose m mk.remove nil {id=ID timeout_ms=5000}
m: not installed
$ machines remove m --output=json
> propose m mk.remove nil {id=ID timeout_ms=5000}
print: {changed=true name=m}
$ machines remove m
> propose m mk.remove nil {id=ID timeout_ms=5000}
error (denied): denied
exit 1
]]
  end)

  t.it("dumps data that spans pages, unless it keeps changing", function()
    local index, step = 0, 0
    local cli = fake_cli.new {
      ["m mk.dump"] = function(_, _, args)
        index = index + step
        if args.from then
          return { index = index, entries = { { { "list", 2 }, "b" }, { { "new", 5 }, true } } }
        end
        return {
          index = index,
          next = "cursor",
          entries = {
            { { "empty" }, mk.array {}, true },
            { { "list" }, mk.array {}, true },
            { { "list", 1 }, { 1 } },
          },
        }
      end,
    }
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
  hint: Use --force to accept an inconsistent copy, or run moonkeeper backup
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
