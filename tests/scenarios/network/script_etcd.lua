-- bundled:etcd through its JSON gateway. tests/interop/etcd.py compares its responses with those of
-- etcd.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"
local transcript = require "lib.transcript"

t.requires "sim"

local BYTES =
  { key = true, range_end = true, rangeEnd = true, value = true, keys = true, name = true }
local REVISIONS = {
  revision = true,
  start_revision = true,
  create_revision = true,
  mod_revision = true,
  compact_revision = true,
  min_mod_revision = true,
  max_mod_revision = true,
  min_create_revision = true,
  max_create_revision = true,
  rev = true,
}

-- Copies a message, applying convert.bytes and convert.revision to the fields of those types.
local function convert_fields(value, name, convert)
  if type(value) == "table" then
    local copy = {}
    for key, element in pairs(value) do
      copy[key] = convert_fields(element, math.type(key) and name or key, convert)
    end
    return copy
  end
  if BYTES[name] and type(value) == "string" then
    return convert.bytes(value)
  end
  if REVISIONS[name] and tonumber(value) > 0 then
    return convert.revision(tonumber(value))
  end
  return value
end

local function start(options)
  local c = t.cluster { n = options and options.n or 1, scripts = { "bundled:etcd" } }
  c:start()
  c:wait_leader()
  c:run_for(100)
  return c
end

-- A command is a path followed by a Lua table or a literal body. Bytes are shown without base64,
-- revisions are relative to the start of the test, and a header is reduced to its revision.
local function check(name, text)
  t.it(name, function()
    local c <close> = start()
    local base = t.ok(c:propose("kv", "delete", { key = "first" })).index
    local encode = {
      bytes = mk.base64.encode,
      revision = function(revision)
        return revision + base
      end,
    }
    local decode = {
      bytes = mk.base64.decode,
      revision = function(revision)
        return revision - base
      end,
    }
    transcript.check(text, function(out, command)
      local path, body = command:match "^(%S+) ?(.*)"
      local request = assert(load("return " .. body))()
      if path == "set" then
        return t.ok(c:propose("kv", "set", request))
      end
      if type(request) == "table" then
        request = mk.json.encode(convert_fields(request, nil, encode))
      end
      local response = t.ok(c:node(1):http("POST", "/v3/" .. path, request))
      for line in response.body:gmatch "[^\n]+" do
        local message = mk.json.decode(line) or line
        if response.status == 200 then
          out:write(
            transcript
              .show(convert_fields(message, nil, decode))
              :gsub("header={[^}]-revision=(%d+)}", "header=%1") .. "\n"
          )
        else
          out:add(response.status, message.code, message.message or message)
        end
      end
    end)
  end)
end

check(
  "puts and deletes keys",
  [=[
> kv/put { key = "a", value = "1", prev_kv = true }
{header=1}
> kv/put { key = "a", ignore_value = true, ignore_lease = true, prevKv = true }
{header=2 prev_kv={create_revision=1 key=a mod_revision=1 value=1 version=1}}
> kv/put { key = "a", value = "1", ignore_value = true }
400 3 etcdserver: value is provided
> kv/put { key = "a", lease = 1, ignore_lease = true }
400 3 etcdserver: lease is provided
> kv/put { key = "b", ignore_value = true }
400 3 etcdserver: key not found
> kv/put { key = "b", lease = 1 }
404 5 etcdserver: requested lease not found
> kv/put { value = "1" }
400 3 etcdserver: key is not provided
> kv/put { key = "b", lease = 0 }
{header=5}
> kv/put { key = "c" }
{header=6}
> kv/put { key = "d" }
{header=7}
> kv/deleterange { key = "a", prev_kv = true }
{deleted=1 header=8 prev_kvs={{create_revision=1 key=a mod_revision=2 value=1 version=2}}}
> kv/deleterange { key = "a", prev_kv = true }
{header=9}
> kv/deleterange { key = "b", range_end = "d", prev_kv = true }
{deleted=2 header=10 prev_kvs={{create_revision=5 key=b mod_revision=5 version=1} {create_revision=6 key=c
    mod_revision=6 version=1}}}
> kv/deleterange { key = "\0", range_end = "\0" }
{deleted=1 header=11}
> kv/deleterange {}
400 3 etcdserver: key is not provided
]=]
)

check(
  "reads ranges",
  [=[
> kv/put { key = "b", value = "2" }
{header=1}
> kv/put { key = "a", value = "3" }
{header=2}
> kv/put { key = "b", value = "1" }
{header=3}
> set { key = "c", value = { 1, x = true } }
> set { key = "d", value = 1.5 }
> kv/range { key = "a", serializable = true }
{count=1 header=5 kvs={{create_revision=2 key=a mod_revision=2 value=3 version=1}}}
> kv/range { key = "a", keys_only = true }
{count=1 header=5 kvs={{create_revision=2 key=a mod_revision=2 version=1}}}
> kv/range { key = "a", count_only = true }
{count=1 header=5}
> kv/range { key = "x" }
{header=5}
> kv/range { key = "c" }
{count=1 header=5 kvs={{create_revision=4 key=c mod_revision=4 value={"1":1,"x":true} version=1}}}
> kv/range { key = "c", range_end = "\0" }
{count=2 header=5 kvs={{create_revision=4 key=c mod_revision=4 value={"1":1,"x":true} version=1}
    {create_revision=5 key=d mod_revision=5 value=1.5 version=1}}}
> kv/range { key = "b", revision = 1 }
{count=1 header=5 kvs={{create_revision=1 key=b mod_revision=1 value=2 version=1}}}
> kv/range { key = "a", range_end = "c", limit = 1, sort_target = "VALUE" }
{count=2 header=5 kvs={{create_revision=1 key=b mod_revision=3 value=1 version=2}} more=true}
> kv/range { key = "a", range_end = "c", limit = 1, sort_order = "DESCEND", keys_only = true }
{count=2 header=5 kvs={{create_revision=1 key=b mod_revision=3 version=2}} more=true}
> kv/range { key = "a", range_end = "c", count_only = true, limit = -1 }
{count=2 header=5}
> kv/range { key = "a", range_end = "c", min_mod_revision = 3 }
{count=2 header=5 kvs={{create_revision=1 key=b mod_revision=3 value=1 version=2}}}
> kv/range { key = "a", range_end = "c", max_create_revision = 1 }
{count=2 header=5 kvs={{create_revision=1 key=b mod_revision=3 value=1 version=2}}}
> kv/range { key = "a", min_create_revision = 3 }
{count=1 header=5}
> kv/range { key = "a", max_mod_revision = 1 }
{count=1 header=5}
> kv/range { key = "a", max_mod_revision = -1 }
{count=1 header=5}
> kv/range { key = "a", max_create_revision = -1 }
{count=1 header=5}
> kv/range { key = "a", sort_order = 3 }
400 3 etcdserver: invalid sort option
> kv/range { key = "a", sort_order = -1 }
400 3 etcdserver: invalid sort option
> kv/range { key = "a", sort_target = 5 }
400 3 etcdserver: invalid sort option
> kv/range { key = "a", revision = 99 }
400 11 etcdserver: mvcc: required revision is a future revision
> kv/range {}
400 3 etcdserver: key is not provided
> kv/compaction { revision = 2 }
{header=6}
> kv/range { key = "b", revision = 1 }
400 11 etcdserver: mvcc: required revision has been compacted
]=]
)

check(
  "runs transactions",
  [=[
> kv/txn { success = { { request_put = { key = "a", value = "1" } }, { request_put = { key = "b" } } } }
{header=1 responses={{response_put={header=1}} {response_put={header=1}}} succeeded=true}
> kv/txn { compare = { { key = "a", target = "VALUE", value = "1" }, { key = "b", target = "VALUE" },
>>   { key = "a", result = "GREATER" }, { key = "a", target = "MOD", result = "LESS", mod_revision = 2 },
>>   { key = "x", target = "CREATE" }, { key = "a", range_end = "c", target = "LEASE" } },
>>   success = { { request_range = { key = "a" } },
>>   { request_range = { key = "a", range_end = "c", limit = 1 } } } }
{header=1 responses={{response_range={count=1 header=1 kvs={{create_revision=1 key=a mod_revision=1 value=1
    version=1}}}} {response_range={count=2 header=1 kvs={{create_revision=1 key=a mod_revision=1 value=1
    version=1}} more=true}}} succeeded=true}
> kv/txn { compare = { { key = "a", result = "NOT_EQUAL", version = 1 } },
>>   success = { { request_range = { key = "a", revision = 99 } } },
>>   failure = { { request_txn = { success = { { request_put = { key = "a", prev_kv = true } } } } },
>>     { request_range = { key = "a", range_end = "d", keys_only = true } }, { request_put = { key = "c" } },
>>     { request_delete_range = { key = "b", prev_kv = true } },
>>     { request_range = { key = "a", range_end = "d", count_only = true } },
>>     { request_range = { key = "a", revision = 1 } } } }
{header=2 responses={{response_txn={header=2 responses={{response_put={header=2 prev_kv={create_revision=1
    key=a mod_revision=1 value=1 version=1}}}} succeeded=true}} {response_range={count=2 header=2
    kvs={{create_revision=1 key=a mod_revision=2 version=2} {create_revision=1 key=b mod_revision=1
    version=1}}}} {response_put={header=2}} {response_delete_range={deleted=1 header=2
    prev_kvs={{create_revision=1 key=b mod_revision=1 version=1}}}} {response_range={count=2 header=2}}
    {response_range={count=1 header=2 kvs={{create_revision=1 key=a mod_revision=1 value=1 version=1}}}}}}
> kv/compaction { revision = 2 }
{header=3}
> kv/txn { success = { { request_range = { key = "a", revision = 1 } } },
>>   failure = { { request_range = { key = "a", revision = 99 } } } }
400 11 etcdserver: mvcc: required revision has been compacted
> kv/txn { success = { { request_put = { key = "x" } }, { request_range = { key = "a", revision = 99 } } } }
400 11 etcdserver: mvcc: required revision is a future revision
> kv/txn { success = { { request_delete_range = { key = "x" } },
>>   { request_delete_range = { key = "a", range_end = "b", prev_kv = true } },
>>   { request_range = { key = "a", range_end = "d", count_only = true } },
>>   { request_delete_range = { key = "c", range_end = "\0" } } } }
{header=5 responses={{response_delete_range={header=5}} {response_delete_range={deleted=1 header=5
    prev_kvs={{create_revision=1 key=a mod_revision=2 version=2}}}} {response_range={count=1 header=5}}
    {response_delete_range={deleted=1 header=5}}} succeeded=true}
> kv/txn { success = { { request_txn = { success = { { request_put = { key = "a" } } },
>>   failure = { { request_put = { key = "a" } } } } },
>>   { request_delete_range = { key = "b", range_end = "c" } },
>>   { request_put = { key = "c" } } } }
{header=6 responses={{response_txn={header=6 responses={{response_put={header=6}}} succeeded=true}}
    {response_delete_range={header=6}} {response_put={header=6}}} succeeded=true}
]=]
)

check(
  "rejects invalid transactions, even in a branch that is not taken",
  [=[
> kv/txn { failure = { { request_put = { key = "a" } }, { request_put = { key = "a" } } } }
400 3 etcdserver: duplicate key given in txn request
> kv/txn { compare = { { key = "a", version = 9 } },
>>   success = { { request_put = { key = "a" } }, { request_delete_range = { key = "a" } } } }
400 3 etcdserver: duplicate key given in txn request
> kv/txn { failure = { { request_put = { key = "b" } },
>>   { request_txn = { success = { { request_delete_range = { key = "a", range_end = "c" } } } } } } }
400 3 etcdserver: duplicate key given in txn request
> kv/txn { failure = { { request_put = { key = "b" } },
>>   { request_txn = { failure = { { request_delete_range = { key = "a", range_end = "\0" } } } } } } }
400 3 etcdserver: duplicate key given in txn request
> kv/txn { failure = { { request_put = { key = "a" } },
>>   { request_txn = { success = { { request_put = { key = "a" } } } } } } }
400 3 etcdserver: duplicate key given in txn request
> kv/txn { failure = { { request_put = { key = "a" } },
>>   { request_txn = { failure = { { request_put = { key = "a" } } } } } } }
400 3 etcdserver: duplicate key given in txn request
> kv/txn { failure = { { request_put = { value = "1" } } } }
400 3 etcdserver: key is not provided
> kv/txn { failure = { { request_range = { value = "1", limit = 1 } } } }
400 3 etcdserver: key is not provided
> kv/txn { failure = { { request_put = { key = "a" }, request_range = { key = "a" } } } }
400 3 cannot run an operation that has two requests
> kv/txn '{"failure": [{}]}'
400 3 etcdserver: key not found
> kv/txn { compare = { { version = 1 } } }
400 3 etcdserver: key is not provided
> kv/txn '{"compare": [' .. ('{"key": "YQ=="}'):rep(129, ",") .. "]}"
400 3 etcdserver: too many operations in txn request
> kv/txn '{"failure": [{"request_txn": {"compare": [' .. ('{"key": "YQ=="}'):rep(128, ",") .. "]}}]}"
400 3 etcdserver: too many operations in txn request
> kv/txn '{"failure": ['
>>   .. ('{"request_txn": {"compare": [' .. ('{"key": "YQ=="}'):rep(102, ",") .. "]}}"):rep(5, ",") .. "]}"
400 3 etcdserver: too many operations in txn request
]=]
)

check(
  "manages leases",
  [=[
> lease/grant { ID = 7, TTL = 1 }
{ID=7 TTL=2 header=1}
> lease/grant { ID = "8", TTL = 60 }
{ID=8 TTL=60 header=2}
> lease/grant { ID = 8, TTL = 60 }
412 9 etcdserver: lease already exists
> lease/grant { TTL = 9000000001 }
400 11 etcdserver: too large lease TTL
> kv/put { key = "a", lease = 8 }
{header=4}
> lease/keepalive '{"ID": 8} {"ID": 9} {}'
{result={ID=8 TTL=60 header=5}}
{result={ID=9 header=6}}
{result={header=6}}
> lease/timetolive { ID = 8, keys = true }
{ID=8 TTL=59 grantedTTL=60 header=6 keys={a}}
> lease/timetolive { ID = 9 }
{ID=9 TTL=-1 header=6}
> lease/timetolive ""
{TTL=-1 header=6}
> lease/leases "ignored"
{header=6 leases={{ID=7} {ID=8}}}
> lease/revoke { ID = 8 }
{header=7}
> kv/lease/revoke { ID = 8 }
404 5 etcdserver: requested lease not found
> lease/revoke ""
404 5 etcdserver: requested lease not found
]=]
)

check(
  "rejects invalid requests",
  [=[
> kv/unknown ""
404 nil Not Found
> kv/range "7"
400 3 expected an object
> kv/range "{"
400 3 JSON, line 1, column 2: string expected
> kv/range '{"key": 7}'
400 3 expected a string, got number
> kv/range '{"key": "!"}'
400 3 illegal base64 data
> kv/range '{"key": "YQ==", "limit": "x"}'
400 3 expected an integer
> kv/range '{"key": "YQ==", "limit": 1.5}'
400 3 expected an integer
> kv/range '{"key": "YQ==", "limit": null, "keys_only": 1}'
400 3 expected a boolean
> kv/range '{"key": "YQ==", "sort_order": "UP"}'
400 3 unknown value for enum sort_order
> kv/txn '{"compare": 7}'
400 3 expected a list
> kv/txn '{"compare": [' .. ("{}"):rep(4097, ",") .. "]}"
400 3 etcdserver: request is too large
> lease/keepalive ("{}"):rep(129)
400 3 etcdserver: request is too large
> lease/keepalive "{}" .. (" "):rep(65536)
400 3 etcdserver: request is too large
> lease/keepalive "{} {"
400 3 JSON, line 1, column 2: string expected
> watch "{}"
400 3 expected a create_request
> watch { create_request = { key = ("a"):rep(4096) } }
400 3 etcdserver: request is too large
> maintenance/alarm { action = "ACTIVATE" }
501 12 moonkeeper does not implement alarms; use `moonkeeper quota` to limit writes
> maintenance/alarm { action = "GET" }
{header=0}
> maintenance/defragment ""
{header=0}
> auth/authenticate { name = "ann", password = "wrong" }
412 9 etcdserver: authentication is not enabled
]=]
)

check(
  "ends watches that are canceled, invalid or compacted",
  [=[
> watch ('{"create_request": {"key": "YQ==", "watch_id": 1}}'):rep(2)
>>   .. '{"create_request": {}} {"create_request": {"key": "YQ=="}} {"progress_request": {}}'
>>   .. '{"cancel_request": {}} {"cancel_request": {"watch_id": 1}} {"cancel_request": {"watch_id": 1}}'
>>   .. '{"cancel_request": {"watch_id": 2}}'
{result={created=true header=0 watch_id=1}}
{result={cancel_reason=mvcc: duplicate watch ID provided on the WatchStream canceled=true created=true
    header=0 watch_id=-1}}
{result={created=true header=0}}
{result={created=true header=0 watch_id=2}}
{result={canceled=true header=0}}
{result={canceled=true header=0 watch_id=1}}
{result={canceled=true header=0 watch_id=2}}
{result={header=0 watch_id=-1}}
> watch { create_request = { key = "b", range_end = "a" } }
{result={cancel_reason=mvcc: watcher range is empty canceled=true created=true header=0 watch_id=-1}}
> kv/put { key = "a" }
{header=1}
> kv/put { key = "a" }
{header=2}
> kv/compaction { revision = 2 }
{header=3}
> watch { create_request = { key = "a", start_revision = 1 } }
{result={created=true header=3}}
{result={canceled=true compact_revision=2 header=3}}
]=]
)

check(
  "serves locks and elections that need no wait",
  [=[
> lease/grant { ID = -26, TTL = 60 }
{ID=-26 TTL=60 header=1}
> lock/lock { name = "m", lease = -26 }
{header=2 key=m/-1a}
> lock/lock { name = "m", lease = 7 }
500 2 etcdserver: requested lease not found
> lock/unlock { key = "m/-1a" }
{header=4}
> lock/unlock {}
400 3 etcdserver: key is not provided
> election/leader { name = "e" }
500 2 election: no leader
> election/campaign { name = "e", lease = -26, value = "1" }
{header=5 leader={key=e/-1a lease=-26 name=e rev=5}}
> election/proclaim { leader = { key = "e/-1a", rev = 5, lease = -26 }, value = "2" }
{header=6}
> election/proclaim { leader = { key = "e/-1a", rev = 4, lease = -26 }, value = "3" }
500 2 election: not leader
> election/proclaim {}
500 2 "leader" field must be provided
> election/resign { leader = { key = "e/-1a", rev = 4 } }
{header=8}
> election/leader { name = "e" }
{header=8 kv={create_revision=5 key=e/-1a lease=-26 mod_revision=6 value=2 version=2}}
> election/resign { leader = { key = "e/-1a", rev = 5 } }
{header=9}
> election/leader { name = "e" }
500 2 election: no leader
]=]
)

t.it("handles ranges, lease lists and responses that exceed one page", function()
  local c <close> = start()
  local function call(path, request)
    local body = mk.json.encode(convert_fields(request, nil, { bytes = mk.base64.encode }))
    return mk.json.decode(t.ok(c:node(1):http("POST", "/v3/" .. path, body)).body)
  end
  t.ok(c:node(1):eval [[
    local ids = {}
    for id = 1, 1001 do ids[id] = id end
    return mk.task.map(ids, 100, function(id)
      assert(mk.raft.propose("kv", "lease_grant", { id = id, ttl_ms = 60000 }))
      return assert(mk.kv.set(("k%04d"):format(id), ("v"):rep(100)))
    end) and true
  ]])
  local all = { key = "k", range_end = "l", prev_kv = true }
  t.eq(#call("lease/leases", {}).leases, 1001)
  t.eq(#call("kv/range", all).kvs, 1001)
  t.eq(
    #call("kv/txn", { success = { { request_range = all } } }).responses[1].response_range.kvs,
    1001
  )
  t.eq(
    call("kv/txn", { success = { { request_delete_range = all } } }).message,
    "etcdserver: request is too large"
  )
  local deleted = call("kv/deleterange", all)
  t.eq(
    { deleted.deleted, #deleted.prev_kvs, mk.base64.decode(deleted.prev_kvs[1001].key) },
    { "1001", 1001, "k1001" }
  )
end)

t.it("describes the cluster and its health", function()
  local c <close> = start { n = 2 }
  local leader = c:leader()
  local function call(node, path, headers)
    return mk.json.decode(t.ok(node:http("POST", "/v3/" .. path, "", { headers = headers })).body)
  end
  local members, status =
    call(leader, "cluster/member/list").members, call(leader, "maintenance/status")
  t.eq({ #members, members[2].name, members[2].isLearner }, { 2, "n2" })
  t.eq({ status.leader, status.header.member_id }, { members[leader.id].ID, members[leader.id].ID })
  t.eq({ status.version, status.isLearner, status.errors }, { "3.5.13" })
  t.eq(
    call(leader, "cluster/member/list", { ["moonkeeper-run"] = "1", host = "h:1" }).members[1].clientURLs,
    { "http://h:1" }
  )
  t.eq(leader:http("GET", "/health").body, '{"health":"true"}')
  t.match(leader:http("GET", "/version").body, '"etcdserver":"3.5.13"')
  c:isolate(leader.id)
  c:run_for(10000)
  t.eq(leader:http("GET", "/health").status, 503)
  t.eq(call(leader, "maintenance/status").errors, { "etcdserver: no leader" })
  t.eq(
    call(leader, "cluster/member/list", { ["grpc-metadata-hasleader"] = "true" }).message,
    "etcdserver: no leader"
  )
end)

t.describe("a Lock call", function()
  local function start_with_leases()
    local c = start()
    for id = 1, 2 do
      t.ok(c:node(1):http("POST", "/v3/lease/grant", mk.json.encode { ID = id, TTL = 600 }))
    end
    return c, c:node(1)
  end

  local function lock(node, lease)
    local body = mk.json.encode { name = mk.base64.encode "m", lease = lease }
    return t.ok(node:http("POST", "/v3/lock/lock", body, { timeout_ms = 50000 })).status
  end

  -- Runs code that injects a fault into its own copy of the service.
  local function with_service(node, source)
    t.ok(node:eval([[
      package.path = "scripts/?.lua"
      local service, request = require "etcd.lock", { name = "m", lease = 1 }
    ]] .. source .. " return true"))
  end

  local function assert_first_lease_owns(c)
    c:run_for(1000)
    t.ok(t.ok(c:query("kv", "get", { key = "m/1" })).version, "the owner's key exists")
  end

  for status, deleted in pairs { [200] = "m/1", [500] = "m/" } do
    t.it(
      ("can get the status %d after waiting beyond the route's timeout"):format(status),
      function()
        local c <close>, node = start_with_leases()
        t.eq(lock(node, 1), 200)
        t.ok(node:eval(
          [[
        local prefix = ...
        return mk.timer.after(40000, function() mk.kv.delete_range(prefix) end) ~= nil
      ]],
          deleted
        ))
        t.eq(lock(node, 2), status)
        t.gt(c:now_ms(), 40000)
      end
    )
  end

  t.it("that the owner repeats does not release the lock if it fails", function()
    local c <close>, node = start_with_leases()
    t.eq(lock(node, 1), 200)
    with_service(
      node,
      [[
      function service.find() error("the read has failed", 0) end
      local _, err = mk.task.spawn(pcall, service.lock, request, {}):join()
      assert(err == "the read has failed", err)
    ]]
    )
    assert_first_lease_owns(c)
  end)

  t.it("whose write has an unknown outcome does not remove the key of its retry", function()
    local c <close>, node = start_with_leases()
    with_service(
      node,
      [[
      local propose, is_lost = service.propose, mk.task.event()
      function service.propose()
        service.propose = propose
        is_lost:set()
        mk.task.event():wait()
      end
      local abandoned = mk.task.spawn(service.lock, request, {})
      is_lost:wait()
      assert(service.lock(request, {}).key)
      abandoned:cancel()
    ]]
    )
    assert_first_lease_owns(c)
  end)
end)
