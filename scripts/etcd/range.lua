-- The etcd Range API. kv returns records in key order; filtering and sorting happen here.
local messages = require "etcd.messages"
local mk = require "moonkeeper"

local range = {}

local PAGE = 1000 -- maximum page size of kv

local SORTED_BY = { [0] = "key", "changes", "created", "version", "value" }

function range.check_key(request)
  if (request.key or "") == "" then messages.fail(3, "etcdserver: key is not provided") end
end

function range.is_single(request) return (request.range_end or "") == "" end

-- Adds the range [key, range_end) to kv arguments. A range_end of "\0" means unbounded.
function range.bounds(request, args)
  args.from = request.key
  if request.range_end ~= "\0" then args.to = request.range_end end
  return args
end

-- Returns true if the request needs local sorting or filtering, which requires the whole range.
local function is_filtered(request)
  for _, name in ipairs { "sort_order", "min_mod_revision", "max_mod_revision", "min_create_revision",
    "max_create_revision" } do
    if (request[name] or 0) ~= 0 then return true end
  end
  return false
end

-- Returns the kv operations for a request: a read, plus a count if the read is limited.
function range.operations(request)
  if range.is_single(request) then return { { op = "get", key = request.key } } end
  if request.count_only then return { range.bounds(request, { op = "list", count_only = true }) } end
  local keys_only = request.keys_only and request.sort_target ~= 4 or nil -- 4: by value
  local list = range.bounds(request, { op = "list", keys_only = keys_only })
  if (request.limit or 0) <= 0 or is_filtered(request) then return { list } end
  list.limit = request.limit + 1 -- The extra key determines the `more` flag.
  return { list, range.bounds(request, { op = "list", count_only = true }) }
end

local function filter(request, items)
  local kept = {}
  local function is_within(revision, which)
    local min, max = request["min_" .. which] or 0, request["max_" .. which] or 0
    return (min == 0 or revision >= min) and (max == 0 or revision <= max)
  end
  for _, item in ipairs(items) do
    if is_within(item.version, "mod_revision") and is_within(item.created, "create_revision") then
      kept[#kept + 1] = item
    end
  end
  return kept
end

local function sort(request, items)
  local target, order = request.sort_target or 0, request.sort_order or 0
  if order == 0 and target == 0 then return end
  local field, positions = SORTED_BY[target] or "key", {}
  for i, item in ipairs(items) do
    positions[item] = i
    if field == "value" and type(item.value) ~= "string" then item.value = mk.json.encode(item.value) end
  end
  table.sort(items, function(a, b)
    if a[field] == b[field] then return positions[a] < positions[b] end
    if order == 2 then a, b = b, a end
    return a[field] < b[field]
  end)
end

-- Builds a RangeResponse, without its header, from the results of operations().
function range.response(request, found, counted)
  if request.count_only then return { count = found.count or found.version and 1 } end
  local items = found.items or (found.version and { found }) or {}
  if range.is_single(request) and items[1] then items[1].key = request.key end
  local count = counted and counted.count or #items
  local more = found.next ~= nil and found.next ~= mk.null
  items = filter(request, items)
  sort(request, items)
  local limit, kvs = request.limit or 0, {}
  if limit > 0 then more = #items > limit end
  for i = 1, limit > 0 and math.min(limit, #items) or #items do
    if request.keys_only then items[i].value = nil end
    if i % 500 == 0 then mk.task.checkpoint() end
    kvs[i] = messages.record(items[i])
  end
  return { kvs = kvs[1] and kvs, count = count, more = more or nil }
end

-- Reads and merges all pages. Returns the log index at which the first page was read, so that a
-- watch starting at that index misses no changes.
local function read_all(op, opts)
  local name, limit, merged = op.op, op.limit, nil
  op.op = nil
  repeat
    if name == "list" and not op.count_only then
      op.limit = math.min(PAGE, limit and limit - (merged and #merged.items or 0) or PAGE)
    end
    local page = messages.query(name, op, opts)
    if not merged then
      merged = page
    elseif page.items then
      table.move(page.items, 1, #page.items, #merged.items + 1, merged.items)
    else
      merged.count = merged.count + page.count
    end
    op.after = page.next ~= mk.null and page.next or nil
  until not op.after or (limit and #merged.items >= limit)
  merged.next = nil
  return merged
end

-- Only the current revision can be read.
function range.check_revision(revision, index)
  if (revision or 0) > index then
    messages.fail(11, "etcdserver: mvcc: required revision is a future revision")
  elseif (revision or 0) > 0 and revision < index then
    messages.fail(11, "etcdserver: mvcc: required revision has been compacted")
  end
end

-- Reads under `moonkeeper run` are always linearizable. Patroni 3.0 requests serializable reads,
-- and stale data after a partition would make it take the leader key back from the new primary.
function range.handle(request, req)
  range.check_key(request)
  local is_local = request.serializable and not req.headers["moonkeeper-run"]
  local opts, found = is_local and { read = "local" } or nil, {}
  for i, op in ipairs(range.operations(request)) do found[i] = read_all(op, opts) end
  range.check_revision(request.revision, found[1].index)
  local response = range.response(request, found[1], found[2])
  response.header = messages.header(found[1].index)
  return response
end

-- Compaction is a no-op because old revisions are not stored.
function range.compact(request)
  local index, err = mk.raft.read_index(5000)
  if not index then messages.raise(err) end
  if (request.revision or 0) > index then range.check_revision(request.revision, index) end
  return { header = messages.header(index) }
end

return range
