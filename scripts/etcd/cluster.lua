-- The etcd Cluster, Maintenance and Auth APIs. They only describe the cluster and verify tokens;
-- members and users are changed with moonkeeper's own commands.
local codes = require "etcd.codes"
local messages = require "etcd.messages"
local mk = require "moonkeeper"

local cluster = {}

-- Clients select paths and features based on this version. Version 3.5.13 is the first etcd release
-- with reliable watch progress notifications.
cluster.VERSION = "3.5.13"

local ALARM_ACTIVATE = 1

-- Handles MemberList. The method is public, because Patroni lists the members before it
-- authenticates. Unauthenticated clients and programs under `moonkeeper run` see only the address
-- that they already use.
function cluster.list_members(_, req)
  local members = {}
  local is_under_run_command = req.headers["moonkeeper-run"] ~= nil
  local scheme = is_under_run_command and "http" or req.scheme
  local url = scheme .. "://" .. (req.headers.host or "")
  if not req.authenticated then
    return { members = { { clientURLs = { url } } } }
  end
  if is_under_run_command then
    members[1] = { ID = messages.id_of "run", name = "run", clientURLs = { url } }
    return { header = messages.header(), members = members }
  end
  for i, member in ipairs(mk.cluster.members()) do
    members[i] = {
      ID = messages.id_of(member.id),
      name = member.id,
      peerURLs = { req.scheme .. "://" .. member.addr },
      clientURLs = member.http and { req.scheme .. "://" .. member.http },
      isLearner = not member.voter,
    }
  end
  return { header = messages.header(), members = members }
end

local function is_learner()
  for _, member in ipairs(mk.cluster.members()) do
    if member.id == mk.info().id then
      return not member.voter
    end
  end
end

function cluster.status()
  local quota, err = mk.unstable.cluster.quota()
  if not quota then
    messages.raise(err)
  end
  local raft = mk.raft.status()
  return {
    header = messages.header(raft.last_applied),
    version = cluster.VERSION,
    leader = raft.leader_id and messages.id_of(raft.leader_id),
    raftTerm = raft.term,
    raftIndex = raft.last_index,
    raftAppliedIndex = raft.last_applied,
    isLearner = is_learner(),
    dbSize = quota.used_bytes,
    dbSizeInUse = quota.used_bytes,
    errors = not raft.leader_id and { "etcdserver: no leader" },
  }
end

-- There is no database file to defragment.
function cluster.defragment()
  return { header = messages.header() }
end

-- The list of alarms is always empty, because writes resume as soon as space is available.
function cluster.alarm(request)
  if request.action == ALARM_ACTIVATE then
    messages.fail(
      codes.UNIMPLEMENTED,
      "moonkeeper does not implement alarms; use `moonkeeper quota` to limit writes"
    )
  end
  return { header = messages.header() }
end

-- The password is a moonkeeper token, which also serves as the etcd auth token.
function cluster.authenticate(request, req)
  local name = messages.user_of(request.password or "")
  if name and name == request.name then
    return { header = messages.header(), token = request.password }
  end
  -- Only a node that requires no tokens accepts a request without a user. Clients recognize this
  -- error, and continue without a token.
  if req.authenticated and not req.user then
    messages.fail(codes.FAILED_PRECONDITION, "etcdserver: authentication is not enabled")
  end
  -- The name is omitted, because a client may have swapped it with the password.
  mk.unstable.http.record_refused_credential(req, "invalid etcd user name or password")
  messages.fail(
    codes.INVALID_ARGUMENT,
    "etcdserver: authentication failed, invalid user ID or password"
  )
end

return cluster
