-- etcd: serves the etcd v3 JSON gateway API on the same keys as mk.kv. See scripts/README.md for
-- the differences from etcd.
--
--   etcd.messages   JSON encoding and error mapping
--   etcd.range      range reads with sorting, filtering and counting
--   etcd.txn        put, delete and transactions
--   etcd.lease      leases
--   etcd.watch      watch streams
local mk = require "moonkeeper"

mk.config.declare {}

local lease = require "etcd.lease"
local messages = require "etcd.messages"
local range = require "etcd.range"
local txn = require "etcd.txn"
local watch = require "etcd.watch"

local VERSION = "3.4.0" -- Clients select paths and fields based on this version.

-- Programs under `moonkeeper run` and unauthenticated clients see only the address that they
-- already use. Patroni lists the members before it authenticates.
local function list_members(_, req)
  local members = {}
  local is_run = req.headers["moonkeeper-run"] ~= nil
  local url = (is_run and "http" or req.scheme) .. "://" .. (req.headers.host or "")
  if not req.authenticated then return { members = { { clientURLs = { url } } } } end
  if is_run then
    members[1] = { ID = messages.id_of "run", name = "run", clientURLs = { url } }
    return { header = messages.header(), members = members }
  end
  for i, member in ipairs(mk.cluster.members()) do
    members[i] = { ID = messages.id_of(member.id), name = member.id,
      peerURLs = { req.scheme .. "://" .. member.addr },
      clientURLs = member.http and { req.scheme .. "://" .. member.http },
      isLearner = not member.voter or nil }
  end
  return { header = messages.header(), members = members }
end

local function status()
  local now = mk.raft.status()
  return { header = messages.header(now.last_applied), version = VERSION,
    leader = now.leader_id and messages.id_of(now.leader_id), raftTerm = messages.int(now.term),
    raftIndex = messages.int(now.last_index), raftAppliedIndex = messages.int(now.last_applied) }
end

-- The password is a moonkeeper token, which also serves as the etcd auth token.
local function authenticate(request)
  local name, err = mk.http.user_of(request.password or "")
  if err and err.code ~= "denied" then messages.raise(err) end
  if not name or name ~= request.name then
    messages.fail(3, "etcdserver: authentication failed, invalid user ID or password")
  end
  return { header = messages.header(), token = request.password }
end

-- Request schema and handler for each endpoint.
local calls = {
  ["kv/range"] = { range.request, range.handle },
  ["kv/put"] = { txn.put_request, txn.put },
  ["kv/deleterange"] = { txn.delete_request, txn.delete },
  ["kv/txn"] = { txn.request, txn.handle },
  ["kv/compaction"] = { { revision = "int" }, range.compact },
  watch = { watch.request, watch.handle },
  ["lease/grant"] = { lease.grant_request, lease.grant },
  ["lease/revoke"] = { lease.request, lease.revoke },
  ["lease/keepalive"] = { lease.request, lease.keep_alive, is_stream = true },
  ["lease/timetolive"] = { lease.request, lease.time_to_live },
  ["lease/leases"] = { {}, lease.list },
  ["cluster/member/list"] = { {}, list_members },
  ["maintenance/status"] = { {}, status },
  ["auth/authenticate"] = { { name = "text", password = "text" }, authenticate },
}
for _, name in ipairs { "lease/revoke", "lease/timetolive", "lease/leases" } do
  calls["kv/" .. name] = calls[name]
end

local function dispatch(req)
  local call = calls[req.params.call]
  if not call then return { status = 404, body = "Not Found\n" } end
  if not req.authenticated and call[2] ~= authenticate then -- the body is not parsed
    if call[2] == list_members then return messages.json(200, list_members(nil, req)) end
    return messages.unauthenticated()
  end
  return (call.is_stream and messages.handle_stream or messages.handle)(req, call[1], call[2])
end

for _, prefix in ipairs { "/v3", "/v3beta", "/v3alpha" } do
  mk.http.route("POST", prefix .. "/*call", dispatch, { permission = "public", as_user = true })
end

mk.http.route("GET", "/version", function()
  return messages.json(200, { etcdserver = VERSION, etcdcluster = VERSION })
end, { permission = "public" })

mk.http.route("GET", "/health", function()
  local is_healthy = mk.raft.read_index(1000) ~= nil
  return messages.json(is_healthy and 200 or 503, { health = tostring(is_healthy) })
end, { permission = "public" })
