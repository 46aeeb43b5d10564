-- etcd: answers etcd's clients, over the JSON gateway of its API v3. What they write is what mk.kv has, and
-- the other way round. What differs from etcd is in scripts/README.md.
--
--   etcd.messages  requests and answers as JSON: numbers as text, bytes as base64; errors
--   etcd.range     reading: sorted, filtered, counted
--   etcd.txn       put, delete and transactions, as commands of kv
--   etcd.lease     leases
--   etcd.watch     changes, as they happen
local mk = require "moonkeeper"

mk.config.declare {}

local lease = require "etcd.lease"
local messages = require "etcd.messages"
local range = require "etcd.range"
local txn = require "etcd.txn"
local watch = require "etcd.watch"

local VERSION = "3.4.0" -- whose API this is: clients look which paths and fields there are

-- The program of `moonkeeper run` must see only the address that it already uses. The same goes for
-- an unauthenticated client: Patroni lists the members before it authenticates.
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

-- The password is the token of a user of ours, and so is what the client shows from then on.
local function authenticate(request)
  local name, err = mk.http.user_of(request.password or "")
  if err and err.code ~= "denied" then messages.refuse(err) end
  if not name or name ~= request.name then
    messages.fail(3, "etcdserver: authentication failed, invalid user ID or password")
  end
  return { header = messages.header(), token = request.password }
end

-- The fields of the request, and the function that answers it.
local calls = {
  ["kv/range"] = { range.request, range.answer },
  ["kv/put"] = { txn.put_request, txn.put },
  ["kv/deleterange"] = { txn.delete_request, txn.delete },
  ["kv/txn"] = { txn.request, txn.answer },
  ["kv/compaction"] = { { revision = "int" }, range.compact },
  watch = { watch.request, watch.answer },
  ["lease/grant"] = { lease.grant_request, lease.grant },
  ["lease/revoke"] = { lease.request, lease.revoke },
  ["lease/keepalive"] = { lease.request, lease.keep, is_stream = true },
  ["lease/timetolive"] = { lease.request, lease.show },
  ["lease/leases"] = { {}, lease.list },
  ["cluster/member/list"] = { {}, list_members },
  ["maintenance/status"] = { {}, status },
  ["auth/authenticate"] = { { name = "text", password = "text" }, authenticate },
}
for _, name in ipairs { "lease/revoke", "lease/timetolive", "lease/leases" } do
  calls["kv/" .. name] = calls[name]
end

local function answer(req)
  local call = calls[req.params.call]
  if not call then return { status = 404, body = "Not Found\n" } end
  if not req.authenticated and call[2] ~= authenticate then -- the body is not parsed
    if call[2] == list_members then return messages.json(200, list_members(nil, req)) end
    return messages.unauthenticated()
  end
  return (call.is_stream and messages.answer_each or messages.answer)(req, call[1], call[2])
end

for _, prefix in ipairs { "/v3", "/v3beta", "/v3alpha" } do
  mk.http.route("POST", prefix .. "/*call", answer, { right = "public", as_user = true })
end

mk.http.route("GET", "/version", function()
  return messages.json(200, { etcdserver = VERSION, etcdcluster = VERSION })
end, { right = "public" })

mk.http.route("GET", "/health", function()
  local is_healthy = mk.raft.read_index(1000) ~= nil
  return messages.json(is_healthy and 200 or 503, { health = tostring(is_healthy) })
end, { right = "public" })
