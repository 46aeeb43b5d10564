-- The etcd lease API, mapped to kv leases. TTLs are in seconds.
local messages = require "etcd.messages"
local mk = require "moonkeeper"

local lease = {}

local TTL_MIN, TTL_MAX = 2, 9000000000 -- same limits as etcd

function lease.grant(request, req)
  local ttl = math.max(request.TTL or 0, TTL_MIN)
  if ttl > TTL_MAX then
    messages.fail(11, "etcdserver: too large lease TTL")
  end
  local result = messages.propose("lease_grant", {
    ttl_ms = ttl * 1000,
    id = request.ID ~= 0 and request.ID or nil,
    group = req.headers["moonkeeper-run"], -- `moonkeeper run` revokes the group when its program exits.
  })
  return { header = messages.header(result.index), ID = result.id, TTL = ttl }
end

function lease.revoke(request)
  local result = (request.ID or 0) ~= 0 and messages.propose("lease_revoke", { id = request.ID })
  if not result or not result.revoked then
    messages.fail(5, "etcdserver: requested lease not found")
  end
  return { header = messages.header(result.index) }
end

function lease.time_to_live(request)
  if (request.ID or 0) == 0 then
    return { header = messages.header(), TTL = -1 }
  end
  local found = messages.query("lease", { id = request.ID, keys = request.keys })
  return {
    header = messages.header(found.index),
    ID = request.ID,
    keys = found.keys,
    TTL = found.id and found.remaining_ms // 1000 or -1,
    grantedTTL = (found.ttl_ms or 0) // 1000,
  }
end

function lease.list(_, req)
  local leases, after, index = messages.records(req, "LeaseLeasesResponse", "leases"), nil, nil
  repeat
    local page, elements = messages.query("leases", { after = after }), {}
    for i, id in ipairs(page.ids) do
      elements[i] = { ID = id }
    end
    messages.check_buffered(leases:add(elements))
    index, after = index or page.index, page.next ~= mk.null and page.next or nil
  until not after
  return { header = messages.header(index), leases = leases }
end

return lease
