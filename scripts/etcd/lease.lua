-- The etcd lease API, mapped to kv leases. TTLs are in seconds. In a request, an ID of 0 is the
-- same as no ID.
local codes = require "etcd.codes"
local messages = require "etcd.messages"
local mk = require "moonkeeper"
local renewal_groups = require "etcd.renewal_groups"

local lease = {}

-- These values are the same as in etcd.
local TTL_MIN = 2
local TTL_MAX = 9000000000
local TTL_NOT_FOUND = -1

function lease.grant(request, req)
  local ttl = math.max(request.TTL or 0, TTL_MIN)
  if ttl > TTL_MAX then
    messages.fail(codes.OUT_OF_RANGE, "etcdserver: too large lease TTL")
  end
  local result = messages.propose("lease_grant", {
    ttl_ms = math.min(ttl * 1000 + renewal_groups.MARGIN_MS, TTL_MAX * 1000),
    id = request.ID ~= 0 and request.ID or nil,
    -- `moonkeeper run` revokes the group when its program exits.
    group = req.headers["moonkeeper-run"],
  })
  return { header = messages.header(result.index), ID = result.id, TTL = ttl }
end

function lease.revoke(request)
  local result
  if request.ID and request.ID ~= 0 then
    result = messages.propose("lease_revoke", { id = request.ID })
  end
  if not result or not result.revoked then
    messages.fail(codes.NOT_FOUND, "etcdserver: requested lease not found")
  end
  return { header = messages.header(result.index) }
end

-- Returns the seconds that are left of the TTL that the client was told.
local function get_remaining_s(found)
  local margin_ms = renewal_groups.has_margin(found.ttl_ms) and renewal_groups.MARGIN_MS or 0
  return math.max(0, found.remaining_ms - margin_ms) // 1000
end

function lease.time_to_live(request)
  if (request.ID or 0) == 0 then
    return { header = messages.header(), TTL = TTL_NOT_FOUND }
  end
  local found = messages.query("lease", { id = request.ID, keys = request.keys })
  return {
    header = messages.header(found.index),
    ID = request.ID,
    keys = found.keys,
    TTL = found.id and get_remaining_s(found) or TTL_NOT_FOUND,
    grantedTTL = (found.ttl_ms or 0) // 1000,
  }
end

function lease.list(_, req)
  local leases = messages.records(req, "LeaseLeasesResponse", "leases")
  local after -- where the next page starts
  local index -- revision of the first page
  repeat
    local page = messages.query("leases", { after = after })
    local elements = {}
    for i, id in ipairs(page.ids) do
      elements[i] = { ID = id }
    end
    messages.check_buffered(leases:add(elements))
    index = index or page.index
    after = page.next ~= mk.null and page.next or nil
  until not after
  return { header = messages.header(index), leases = leases }
end

return lease
