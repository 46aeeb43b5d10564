-- The etcd Watch API: a streaming response with one JSON message per line.
local messages = require "etcd.messages"
local mk = require "moonkeeper"
local range = require "etcd.range"

local watch = {}

local kinds = { kind = { "NOPUT", "NODELETE" } }

local function read_filters(values)
  if type(values) ~= "table" then messages.fail(3, "expected a list") end
  local excluded = {}
  for _, value in ipairs(values) do
    local kind = messages.read(kinds, { kind = value }).kind
    excluded[kind == 0 and "set" or "delete"] = true
  end
  return excluded
end

local create = { key = "bytes", range_end = "bytes", start_revision = "int", prev_kv = "bool",
  watch_id = "int", filters = read_filters }
watch.request = { create_request = function(from) return messages.read(create, from) end }

-- Returns the common prefix of a range, computed in the same way as for permission checks.
local function prefix_of(request)
  local first, last, size = request.key, request.range_end, 0
  if range.is_single(request) then return first end
  if last == "\0" then return "" end
  while size < #first and first:byte(size + 1) == last:byte(size + 1) do size = size + 1 end
  local is_next = size < #first and size + 1 == #last and first:byte(size + 1) + 1 == last:byte(size + 1)
  return first:sub(1, is_next and size + 1 or size) -- "a/" and "a0"
end

local function matches(request, event)
  if request.filters and request.filters[event.type] then return false end
  if range.is_single(request) then return event.key == request.key end
  return event.key >= request.key and (request.range_end == "\0" or event.key < request.range_end)
end

local function event_of(event, prev_kv)
  local is_set = event.type == "set"
  return { type = not is_set and "DELETE" or nil,
    kv = is_set and messages.record(event)
      or { key = messages.bytes(event.key), mod_revision = messages.int(event.index) },
    prev_kv = prev_kv and event.previous and messages.record(event.previous, event.key) or nil }
end

-- Checks read permission for the range and returns the function that streams the response.
function watch.handle(request)
  request = request.create_request or messages.fail(3, "expected a create_request")
  if (request.key or "") == "" then request.key = "\0" end -- same as etcd
  local prefix = prefix_of(request)
  local probe = { prefix = prefix, keys_only = true, limit = 1 }
  local now = messages.query("list", probe, { read = "local" }).index
  local from = (request.start_revision or 0) > 0 and request.start_revision or now + 1
  return function(send)
    local function send_result(index, result)
      result.header, result.watch_id = messages.header(index), messages.int(request.watch_id)
      send(mk.json.encode { result = result } .. "\n")
    end
    local changes <close> = mk.kv.watch(prefix, { from = from })
    send_result(now, { created = true })
    local event, err = changes:next()
    while event and event.type ~= "gap" do
      local index, events = event.index, {}
      repeat -- All changes of one log entry are available together.
        if matches(request, event) then events[#events + 1] = event_of(event, request.prev_kv) end
        event = changes:next(0)
      until not event or event.type == "gap" or event.index ~= index
      if events[1] then send_result(index, { events = events }) end
      if not event then event, err = changes:next() end
    end
    if err then return send_result(now, { canceled = true, cancel_reason = tostring(err) }) end
    local applied = mk.raft.status().last_applied -- Clients reread the range and start a new watch.
    send_result(applied, { canceled = true, compact_revision = messages.int(applied + 1) })
  end
end

return watch
