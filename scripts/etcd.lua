-- etcd: serves the etcd v3 API over gRPC and JSON on the same keys as mk.kv. See scripts/etcd.md
-- for the differences from etcd.
--
--   etcd.grpc            the gRPC protocol
--   etcd.json            the JSON gateway protocol
--   etcd.transport       call handling for both protocols
--   etcd.leader_monitor  the end of streams that require a leader
--   etcd.capacity        limits on the memory of streams, watches and calls
--   etcd.codes           gRPC status codes
--   etcd.messages        errors and parts of responses
--   etcd.range           range reads and compaction
--   etcd.txn             put, delete and transactions
--   etcd.plan            execution of transactions
--   etcd.lease           leases
--   etcd.keepalive       renewal of leases
--   etcd.renewal_groups  commands that the renewals of many clients share
--   etcd.watch           watch streams
--   etcd.watch_events    selection and encoding of their events
--   etcd.revisions       empty revisions at which canceled watches can resume
--   etcd.lock            locks
--   etcd.election        elections
--   etcd.health          the gRPC health service
--   etcd.cluster         members, status and authentication
local mk = require "moonkeeper"

local config = mk.config.declare {
  progress_interval_ms = { type = "integer", default = 5000, min = 100 },
  stall_timeout_ms = { type = "integer", default = 30000, min = 100 },
}

-- Each connected client keeps about 30 KiB in the heap, so a large fleet needs more than the usual
-- limit. The limit must be raised before the modules below are loaded, because etcd.capacity reads
-- it then.
require("moonkeeper.core").double_heap_limit()
-- The actions of this app are the requests of its clients, so its trace has only errors.
require("moonkeeper.core").trace_only_errors()

local cluster = require "etcd.cluster"
local election = require "etcd.election"
local grpc = require "etcd.grpc"
local health = require "etcd.health"
local json = require "etcd.json"
local keepalive = require "etcd.keepalive"
local leader_monitor = require "etcd.leader_monitor"
local lease = require "etcd.lease"
local lock = require "etcd.lock"
local protobuf = require "moonkeeper.protobuf"
local range = require "etcd.range"
local revisions = require "etcd.revisions"
local txn = require "etcd.txn"
local watch = require "etcd.watch"

local function serve_watches(stream)
  watch.serve(stream, config.progress_interval_ms)
end

--- Each method defines exactly one handler. Requests and responses are tables whose fields are
--- defined in etcd.proto.
---@class etcd.Method
---@field [integer] string Paths in the JSON gateway.
---@field unary? fun(request: table, req: table): table|function A handler that must wait for a long time
---  returns a function that does so and returns the response. The call then has the limits of a
---  stream.
---@field stream? fun(stream: etcd.Stream) Handles a long-lived call in a separate scope.
---@field open? fun(stream: etcd.Stream) Runs before `stream`, and before the client's later calls start.
---@field is_renewal? boolean Whether the stream renews leases. It may use reserved capacity, and in the JSON
---  gateway it has an ordinary response.
---@field check? fun(request: table) Validates the first request of a JSON stream.
---@field is_public? boolean Whether unauthenticated clients may call it.
---@field input string Request type, from the schema.
---@field output string Response type, from the schema.
local methods = {
  ["KV/Range"] = { "kv/range", unary = range.handle },
  ["KV/Put"] = { "kv/put", unary = txn.put },
  ["KV/DeleteRange"] = { "kv/deleterange", unary = txn.delete },
  ["KV/Txn"] = { "kv/txn", unary = txn.handle },
  ["KV/Compact"] = { "kv/compaction", unary = range.compact },
  ["Watch/Watch"] = { "watch", stream = serve_watches, check = watch.check },
  ["Lease/LeaseGrant"] = { "lease/grant", unary = lease.grant },
  ["Lease/LeaseRevoke"] = { "lease/revoke", "kv/lease/revoke", unary = lease.revoke },
  ["Lease/LeaseKeepAlive"] = {
    "lease/keepalive",
    stream = keepalive.serve,
    open = keepalive.open,
    is_renewal = true,
  },
  ["Lease/LeaseTimeToLive"] = {
    "lease/timetolive",
    "kv/lease/timetolive",
    unary = lease.time_to_live,
  },
  ["Lease/LeaseLeases"] = { "lease/leases", "kv/lease/leases", unary = lease.list },
  ["Cluster/MemberList"] = { "cluster/member/list", unary = cluster.list_members, is_public = true },
  ["Maintenance/Status"] = { "maintenance/status", unary = cluster.status },
  ["Maintenance/Alarm"] = { "maintenance/alarm", unary = cluster.alarm },
  ["Maintenance/Defragment"] = { "maintenance/defragment", unary = cluster.defragment },
  ["Auth/Authenticate"] = { "auth/authenticate", unary = cluster.authenticate, is_public = true },
  ["Lock/Lock"] = { "lock/lock", unary = lock.lock },
  ["Lock/Unlock"] = { "lock/unlock", unary = lock.unlock },
  ["Election/Campaign"] = { "election/campaign", unary = election.campaign },
  ["Election/Proclaim"] = { "election/proclaim", unary = election.proclaim },
  ["Election/Leader"] = { "election/leader", unary = election.leader },
  ["Election/Observe"] = { "election/observe", stream = election.observe, check = election.check },
  ["Election/Resign"] = { "election/resign", unary = election.resign },
  ["Health/Check"] = { unary = health.check, is_public = true },
  ["Health/Watch"] = { stream = health.watch, is_public = true },
}
-- The schema has all services in the package etcdserverpb, but clients call these three in other
-- packages.
local PACKAGES = { Lock = "v3lockpb", Election = "v3electionpb", Health = "grpc.health.v1" }

local by_grpc_path = {}
local by_json_path = {}
for name, method in pairs(methods) do
  local schema = protobuf.methods["etcdserverpb." .. name]
  method.input = schema.input
  method.output = schema.output
  local service = name:match "%a+"
  local package_name = PACKAGES[service] or "etcdserverpb"
  by_grpc_path[("/%s.%s"):format(package_name, name)] = method
  for _, path in ipairs(method) do
    by_json_path[path] = method
  end
end

leader_monitor.observe()
mk.on("leader_elected", leader_monitor.observe, { name = "leader_monitor" })
mk.task.spawn(leader_monitor.run)
mk.task.spawn(revisions.run)

-- The handlers reject unauthenticated clients themselves, with the errors that etcd clients expect.
local AS_USER = { permission = "public", as_user = true }

local function serve_grpc(req)
  local method = by_grpc_path[req.path]
  if not method then
    return grpc.reject(req)
  end
  return grpc.serve(method, req)
end

mk.unstable.job.claim(function()
  local remedy =
    "A cluster serves this API only once. Deploy under the name of that app, or remove it first"
  return { { title = "the routes of the etcd API", remedy = remedy } }
end)

mk.http.route("GRPC", "/:service/:method", serve_grpc, AS_USER)
-- The health is read with the script's permissions, because probes have no token.
mk.http.route("GRPC", "/grpc.health.v1.Health/:method", serve_grpc, { permission = "public" })

-- A user's requests are queued per route. Renewals must not wait behind writes, so they have
-- separate routes, in both protocols.
local KEEP_ALIVE = methods["Lease/LeaseKeepAlive"]
mk.http.route("GRPC", "/etcdserverpb.Lease/LeaseKeepAlive", function(req)
  return grpc.serve(KEEP_ALIVE, req)
end, AS_USER)

-- The JSON gateway, under each of the prefixes that releases of etcd have used.
for _, prefix in ipairs { "/v3", "/v3beta", "/v3alpha" } do
  mk.http.route("POST", prefix .. "/*call", function(req)
    local method = by_json_path[req.params.call]
    if not method then
      return { status = 404, body = "Not Found\n" }
    end
    return json.serve(method, req)
  end, AS_USER)
  mk.http.route("POST", prefix .. "/lease/keepalive", function(req)
    return json.serve(KEEP_ALIVE, req)
  end, AS_USER)
end

mk.http.route("GET", "/version", function()
  return json.response(200, { etcdserver = cluster.VERSION, etcdcluster = "3.5.0" })
end, { permission = "public" })

mk.http.route("GET", "/health", function()
  local is_healthy = health.is_ready()
  return json.response(is_healthy and 200 or 503, { health = tostring(is_healthy) })
end, { permission = "public" })
