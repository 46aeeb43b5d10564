-- The parts of bundled:etcd that the JSON gateway cannot show in a finished response, called on a
-- node.
local fakes = require "lib.fakes"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"
local transcript = require "lib.transcript"

t.requires "sim"

-- open() starts a watch stream and returns a function that sends it a request, if one is given, and
-- returns the responses that follow. Their revisions are relative to `base`.
local PRELUDE = [[
  package.path = "scripts/?.lua"
  base = mk.kv.delete("first").index
  local function describe(response)
    local parts = { ("%d@%d"):format(response.watch_id, response.header.revision - base) }
    for _, flag in ipairs { "created", "canceled", "fragment" } do
      parts[#parts + 1] = response[flag] and flag or nil
    end
    parts[#parts + 1] = response.cancel_reason
    for _, event in ipairs(response.events or {}) do
      parts[#parts + 1] = (event.type == 1 and "-" or "+") .. event.kv.key
        .. (event.prev_kv and "<" .. event.prev_kv.value or "")
    end
    return table.concat(parts, " ")
  end
  function open()
    local protobuf, requests, responses = require "moonkeeper.protobuf", mk.task.channel(9), {}
    local function write(_, response)
      local encoded, parts = protobuf.encode("protobuf", "WatchResponse", response), {}
      while type(encoded) ~= "string" and #encoded > 0 do parts[#parts + 1] = encoded:read() end
      local decoded = protobuf.decode("WatchResponse", parts[1] and table.concat(parts) or encoded)
      decoded.watch_id = decoded.watch_id or 0
      table.insert(responses, describe(decoded))
    end
    local stream = { req = { format = "protobuf" }, receive = function() return requests:recv() end,
      lock = function() end, write = write, send = write,
      offer = function(_, a, b) return write(nil, protobuf.decode("WatchResponse", a .. b)) or true end }
    mk.task.spawn(require("etcd.watch").serve, stream, 1000)
    return function(request, ms)
      if request then requests:send(request) end
      mk.task.sleep(ms or 10)
      local text = table.concat(responses, ", ")
      responses = {}
      return text
    end
  end
  function set(...)
    local ops = {}
    for i, key in ipairs { ... } do ops[i] = { op = "set", key = key, value = "v" } end
    assert(mk.kv.txn(ops))
  end
  return true
]]

local function check(name, text)
  t.it(name, function()
    local c <close> = t.cluster { n = 1 }
    c:start()
    t.ok(c:wait_leader():eval(PRELUDE))
    transcript.check_lua(c:node(1), text)
  end)
end

check(
  "a watch selects keys by range and filter",
  [=[
> send = open()
> send { create_request = { key = "a" } }
0@0 created
> send { create_request = { key = "a/", range_end = "a0", prev_kv = true } }
1@0 created
> send { create_request = { key = "a/2", range_end = "b", filters = { 1, 7 } } }
2@0 created
> send { create_request = { key = "b", range_end = "\0", filters = { 0 } } }
3@0 created
> set("a", "a/1", "a/2", "a0", "b") return send()
1@1 +a/1 +a/2, 0@1 +a, 2@1 +a/2 +a0
> set "a/1" return send()
1@2 +a/1<v
> mk.kv.delete_range "" return send()
1@3 -a/1<v -a/2<v, 0@3 -a, 3@3 -b
> send { cancel_request = { watch_id = 1 } }
1@3 canceled
> set "a/1" return send()
""
> send { create_request = { key = "a/1", start_revision = base + 2 } }
4@4 created, 4@4 +a/1 -a/1 +a/1
> send { create_request = { key = "z", start_revision = base + 7 } }
5@4 created
> set "z" set "z" set "z" return send()
5@7 +z
]=]
)

-- `count` is the number of times that a watch's own task has built a response.
check(
  "watches share the response to a small revision if they want all of it",
  [=[
> send, protobuf, count = open(), require "moonkeeper.protobuf", 0
> for _ = 1, 3 do send { create_request = { key = "a", range_end = "b" } } end
> list = protobuf.list function protobuf.list(...) count = count + 1 return list(...) end
> set("a1", "b", "a2") return send() .. " " .. count
0@1 +a1 +a2, 1@1 +a1 +a2, 2@1 +a1 +a2 0
> mk.kv.set("a1", ("x"):rep(20000)) return send() .. " " .. count
0@2 +a1, 1@2 +a1, 2@2 +a1 0
> mk.kv.set("a1", ("x"):rep(40000)) return send() .. " " .. count
0@3 +a1, 1@3 +a1, 2@3 +a1 3
> keys = {} for i = 1, 17 do keys[i] = "a/" .. i end
> set(table.unpack(keys)) text, count = send():gsub(" %+a/%d+", "") return text .. " " .. count
0@4, 1@4, 2@4 51
]=]
)

check(
  "a watch reports its progress only while it is quiet",
  [=[
> send = open()
> send { create_request = { key = "a", progress_notify = true } }, send { create_request = { key = "b" } }
0@0 created 1@0 created
> set "other" return send(nil, 1000)
0@1
> set "a" return send(nil, 1000)
0@2 +a
> send(nil, 1000)
0@2
> set "other" return send { progress_request = {} }
-1@3
]=]
)

t.it("a watch resumes at the first revision that it has not sent completely", function()
  local starts = {}
  local batches =
    { { { type = "set", key = "a", index = 20 }, { type = "set", key = "a", index = 21 } }, {} }
  local api = fakes.extend("moonkeeper", {
    kv = {},
    raft = {
      status = function()
        return { last_applied = 30 }
      end,
    },
  })
  function api.kv.watch(_, options)
    table.insert(starts, options.from_index)
    local changes = table.remove(batches, 1)
    local function next_change()
      if changes[1] then
        return table.remove(changes, 1)
      end
      if batches[1] then
        return nil, { code = "timeout" }
      end
      return { type = "gap" }
    end
    return setmetatable({
      set_options = function() end,
      wait = function() end,
      close = function() end,
      next = next_change,
    }, { __close = function() end })
  end
  package.path = package.path .. ";scripts/?.lua"
  local messages = fakes.extend("etcd.messages", {
    query = function()
      return { index = 9 }
    end,
    check_buffered = function() end,
    header = function() end,
  })
  local protobuf = {
    list = function()
      return setmetatable({ add = table.insert }, { __close = function() end })
    end,
  }
  local watch = fakes.require("etcd.watch", {
    moonkeeper = api,
    ["etcd.messages"] = messages,
    ["moonkeeper.protobuf"] = protobuf,
    ["moonkeeper.core"] = fakes.extend("moonkeeper.core", { changes = function() end }),
  })
  local requests, last = { { create_request = { key = "a" } } }, nil
  mk.task.scope(watch.serve, {
    req = { format = "json" },
    receive = function()
      return table.remove(requests)
    end,
    lock = function() end,
    write = function(_, response)
      last = response
    end,
  })
  t.eq({ starts, last.compact_revision }, { { 10, 20 }, 30 })
end)

check(
  "a user may hold two thirds of the capacity, and more to renew leases",
  [=[
> capacity = require "etcd.capacity"
> capacity.watch_units { key = "a" }, capacity.watch_units { key = ("a"):rep(512),
>>   range_end = ("a"):rep(1024) }
6 10
> function admits(user) return (pcall(capacity.check, user)) end
> local claim <close> = capacity.claim("ann", 32000)
>> local before = admits "ann"
>> claim:add(768)
>> local after = { admits "ann", admits "bob" }
>> local _ <close> = capacity.claim(nil, 16384)
>> return { before, after, admits "bob", admits() }
{true {false true} false false}
> admits "ann"
true
> local claim <close> = capacity.claim("ann", 32768)
>> local can_renew = capacity.has_room("ann", true)
>> claim:add(2048)
>> return { can_renew, capacity.has_room("ann", true) }
{true false}
]=]
)

check(
  "a transaction can be nested ten levels deep",
  [=[
> function run(depth)
>>   local request = {}
>>   for _ = 2, depth do request = { failure = { { request_txn = request } } } end
>>   local response, err = require("etcd.messages").try(require("etcd.txn").handle, request, { lists = {} })
>>   return response and response.succeeded or err.message
>> end
> run(10), run(11)
true cannot run the transaction: it is nested too deeply
]=]
)

check(
  "responses are estimated from their records and bytes",
  [=[
> messages, size = require "etcd.messages", { bytes = 300, records = 2 }
> messages.estimate_bytes({ format = "json" }, size), messages.estimate_bytes({ format = "protobuf" }, size)
620 332
> messages.try(messages.check_buffered, nil, { code = "too_large" })
nil {grpc_code=8 message=cannot send the response: it exceeds 128 MiB; request fewer keys}
> messages.try(messages.check_buffered, nil, { code = "busy", message = "try later" })
nil {grpc_code=14 message=try later}
> messages.try(error, "other", 0)
raises other
> messages.id_of "a"
3414815163700866188
]=]
)

-- Returns the transport module and a fake of its API, whose health status is `api.status`.
local function new_transport()
  local api = fakes.extend("moonkeeper", { config = {}, health = {}, status = {}, polls = 0 })
  function api.config.get()
    return 1000
  end
  function api.health.status()
    api.polls = api.polls + 1
    return api.status
  end
  package.path = package.path .. ";scripts/?.lua"
  return fakes.require("etcd.transport", { moonkeeper = api }), api
end

local function failure_of(fn, ...)
  local _, err = require("etcd.messages").try(fn, ...)
  return err and err.grpc_code .. " " .. err.message
end

-- tests/unit/script/test_etcd_errors.c covers the list of error codes.
t.it(
  "the JSON gateway reports a condition that another member can resolve with status 503",
  function()
    package.path = package.path .. ";scripts/?.lua"
    local messages = require "etcd.messages"
    local json = fakes.require("etcd.json", { ["etcd.transport"] = new_transport() })
    local function answer(err)
      local method = {
        input = "EmptyRequest",
        unary = function()
          messages.raise(err)
        end,
      }
      local response = json.serve(method, { authenticated = true, headers = {} })
      local body = mk.json.decode(response.body)
      return { response.status, body.code, body.message }
    end
    t.eq(answer { code = "stuck", message = "cannot apply" }, { 503, 14, "cannot apply" })
    t.eq(
      answer { code = "not_found", reason = "unknown_machine", message = "no kv" },
      { 503, 14, "no kv" }
    )
    t.eq(answer { code = "added_later", message = "unexpected" }, { 500, 13, "unexpected" })
  end
)

t.describe("the transport", function()
  t.it("admits an unauthenticated client only to public methods", function()
    local transport = new_transport()
    t.eq(failure_of(transport.admit, {}, { headers = {} }), "7 etcdserver: permission denied")
    local req = { headers = {}, query = {} }
    t.eq({ failure_of(transport.admit, { is_public = true }, req), req.query }, {})
  end)

  t.it(
    "does not report a failure after a commit as a rejection, and releases the request",
    function()
      local transport, cleared = new_transport(), 0
      local req = { body = "", headers = {} }
      local method = {
        input = "EmptyRequest",
        unary = function()
          req.lists[1], req.committed_at =
            {
              clear = function()
                cleared = cleared + 1
              end,
            }, 7
          require("etcd.messages").fail(8, "too large")
        end,
      }
      t.eq(
        failure_of(transport.call, method, req),
        "14 cannot complete the request, although it changed keys at revision 7: too large"
      )
      t.eq({ cleared, req.body, req.headers }, { 1 })
    end
  )

  t.it(
    "ends streams that require a leader when the node is stale, with one poll for all",
    function()
      local transport, api = new_transport()
      local errors, method =
        {}, {
          stream = function()
            mk.task.sleep(3000)
          end,
        }
      local monitor = mk.task.spawn(require("etcd.leader_monitor").run)
      t.eq(transport.run_stream(method, { requires_leader = true }), nil)
      mk.task.sleep(1000)
      api.polls = 0
      mk.task.sleep(1000) -- There is nothing to monitor.
      for i = 1, 2 do
        mk.task.spawn(function()
          errors[i] = transport.run_stream(method, { requires_leader = true }).message
        end)
      end
      mk.task.sleep(1200)
      t.eq({ errors, api.polls }, { {}, 2 })
      api.status = { is_stale = true }
      mk.task.sleep(500)
      t.eq(errors, { "etcdserver: no leader", "etcdserver: no leader" })
      monitor:cancel()
    end
  )
end)

t.it(
  "the transport sends a large response in chunks and gives up on a client that stalls",
  function()
    local c <close> = t.cluster { n = 1 }
    c:start()
    transcript.check_lua(
      c:wait_leader(),
      [=[
> package.path = "scripts/?.lua"
>> function mk.config.get() return 1000 end
>> function encode(count)
>>   local list = require("moonkeeper.protobuf").list("protobuf", "RangeResponse", "kvs")
>>   for _ = 1, count do list:add { { value = ("v"):rep(1000) } } end
>>   req = { format = "protobuf" }
>>   return require("etcd.transport").encode(req, "RangeResponse", { kvs = list }, function() return "<",
>>     ">" end)
>> end
> #encode(1)
1008
> local chunks = {}
>> encode(300)(function(chunk) table.insert(chunks, chunk) end)
>> local text = table.concat(chunks)
>> return { #chunks > 2, #text, (text:gsub("[^<>]", "")) }
{true 301802 <>}
> local send, start_ms = encode(300), mk.time.now_ms()
>> req.task = mk.task.spawn(send, function() mk.task.sleep(9000) end)
>> return { select(2, req.task:join()).message, (mk.time.now_ms() - start_ms) // 100 }
{cannot send a large response: timed out after 1000 ms 10}
]=]
    )
  end
)

t.it("a conversion to JSON can yield before each step", function()
  local core, trace = fakes.extend("moonkeeper.core", { json = {} }), {}
  function core.reset_budget()
    table.insert(trace, "yield")
  end
  function core.json.converter()
    return function()
      table.insert(trace, "step")
      return #trace == 4 and "text" or nil
    end, {}
  end
  package.path = package.path .. ";scripts/?.lua"
  local messages = fakes.require("etcd.messages", { ["moonkeeper.core"] = core })
  t.eq(messages.record({ value = { "encoded" } }).value, "text")
  t.eq(trace, { "yield", "step", "yield", "step" })
end)

t.it("the end of a claim frees the text of a conversion that failed", function()
  local core, is_freed = fakes.extend("moonkeeper.core", { json = {} }), false
  function core.json.converter()
    return function()
      return nil, { code = "busy" }
    end, {
      clear = function()
        is_freed = true
      end,
    }
  end
  package.path = package.path .. ";scripts/?.lua"
  local messages = fakes.require("etcd.messages", { ["moonkeeper.core"] = core })
  local capacity = fakes.require("etcd.capacity", { ["etcd.messages"] = messages })
  local _, err = messages.try(function()
    local _ <close> = capacity.claim_heap()
    messages.record { value = { "encoded" } }
  end)
  t.eq({ err.grpc_code, is_freed }, { 14, true })
end)
