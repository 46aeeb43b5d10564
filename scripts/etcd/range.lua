-- The etcd Range and Compact APIs. The node filters, sorts and counts a range at one revision. The
-- resulting pages are passed to the codec without being decoded, so no Lua code runs for string
-- values.
local codes = require "etcd.codes"
local cursor = require "moonkeeper.util.cursor"
local messages = require "etcd.messages"

local range = {}

-- The kv field for each sort target. etcd's version is `changes` in kv, and its mod_revision is
-- `version`.
local SORT_FIELDS = { [0] = "key", "changes", "created", "version", "value" }
local DESCEND = 2
local LOCAL_READ = { read = "local" }

function range.check_key(request)
  if (request.key or "") == "" then
    messages.fail(codes.INVALID_ARGUMENT, "etcdserver: key is not provided")
  end
end

function range.check(request)
  range.check_key(request)
  local order = request.sort_order or 0
  if not SORT_FIELDS[request.sort_target or 0] or order < 0 or order > DESCEND then
    messages.fail(codes.INVALID_ARGUMENT, "etcdserver: invalid sort option")
  end
end

function range.is_single(request)
  return (request.range_end or "") == ""
end

-- Adds the key, or the range [key, range_end), to kv arguments. A range_end of "\0" means
-- unbounded.
function range.bounds(request, args)
  if range.is_single(request) then
    args.key = request.key
  else
    args.from = request.key
    args.to = request.range_end ~= "\0" and request.range_end or nil
  end
  return args
end

-- ---- single keys --------------------------------------------------------------------------------

-- Returns true if the kv operation "get" can answer the request.
function range.is_get(request)
  local has_filter = (request.min_mod_revision or 0) ~= 0
    or (request.max_mod_revision or 0) ~= 0
    or (request.min_create_revision or 0) ~= 0
    or (request.max_create_revision or 0) ~= 0
  local is_latest = (request.revision or 0) <= 0
  return not has_filter and is_latest and range.is_single(request)
end

-- Builds a RangeResponse, without its header, from the result of "get".
function range.get_response(request, found)
  if not found.version then
    return {}
  end
  if request.count_only then
    return { count = 1 }
  end
  if request.keys_only then
    found.value = nil
  end
  return { count = 1, kvs = { messages.record(found, request.key) } }
end

-- ---- ranges -------------------------------------------------------------------------------------

local function positive(number)
  if number and number > 0 then
    return number
  end
  return nil
end

-- Converts a RangeRequest to the arguments of a cursor.
function range.arguments(request)
  -- No record can satisfy a negative maximum. The count ignores the filters, so it is still needed.
  local excludes_all = (request.max_mod_revision or 0) < 0 or (request.max_create_revision or 0) < 0
  return range.bounds(request, {
    packed = true,
    count = true,
    count_only = request.count_only or excludes_all or nil,
    keys_only = request.keys_only,
    revision = positive(request.revision),
    limit = positive(request.limit),
    sort = SORT_FIELDS[request.sort_target],
    descending = request.sort_order == DESCEND or nil,
    min_version = positive(request.min_mod_revision),
    max_version = positive(request.max_mod_revision),
    min_created = positive(request.min_create_revision),
    max_created = positive(request.max_create_revision),
  })
end

-- Adds the current page of a cursor and all later pages to a list from messages.records.
function range.copy_pages(records, list)
  messages.add_records(list, records.page.items)
  while records.page.cursor do
    -- Free the page before waiting, so that concurrent requests do not exhaust the Lua heap.
    records.page.items = nil
    messages.add_records(list, messages.check(records:advance()).items)
  end
  records.page.items = nil
end

-- Reads under `moonkeeper run` are always linearizable. Patroni 3.0 requests serializable reads,
-- and stale data after a partition would make it take the leader key back from the new primary.
function range.handle(request, req)
  range.check(request)
  local opts
  if request.serializable and not req.headers["moonkeeper-run"] then
    opts = LOCAL_READ
  end
  if range.is_get(request) then
    local found = messages.query("get", { key = request.key }, opts)
    local response = range.get_response(request, found)
    response.header = messages.header(found.index)
    return response
  end
  local records <close> = messages.check(cursor.open(range.arguments(request), opts))
  local first = records.page
  local kvs = messages.records(req, "RangeResponse", "kvs")
  -- Reserve space in advance. Otherwise, concurrent large responses could all run out of memory
  -- before any of them is complete.
  if first.cursor then -- There are more pages.
    -- The estimate is slightly high, so it is capped: only the size of the data itself proves that
    -- the response is too large.
    local estimate = math.min(messages.estimate_bytes(req, first), messages.RESPONSE_BYTES_MAX)
    messages.check_buffered(kvs:reserve(math.max(estimate, first.bytes)))
  end
  range.copy_pages(records, kvs)
  return { header = messages.header(first.index), kvs = kvs, count = first.count, more = first.more }
end

-- ---- compaction ---------------------------------------------------------------------------------

function range.compact(request)
  local result = messages.propose("compact", { revision = request.revision or 0 })
  return { header = messages.header(result.index) }
end

-- Returns the revision of the last compaction that this node has applied, or 0.
function range.compact_revision()
  return messages.query("compacted", {}, LOCAL_READ).revision
end

return range
