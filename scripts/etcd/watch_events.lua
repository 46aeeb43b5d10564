-- Selects the changes that a watch wants, and encodes them as etcd events. etcd.watch sends them,
-- and defines the terms. A `request` is a WatchCreateRequest.
local core = require "moonkeeper.core"
local messages = require "etcd.messages"
local protobuf = require "moonkeeper.protobuf"
local range = require "etcd.range"

local watch_events = {}

-- limit on the changes in a shared response, including previous values
local SHARED_BYTES_MAX = 48 << 10
local KEEP_VALUES_ENCODED <const> = true
-- The filter that excludes an event type has the same numeric value as the type.
local EVENT_TYPES = { set = 0, delete = 1 }

-- ---- selection ----------------------------------------------------------------------------------

-- Removes the list of filters, which can be long, from the request. Returns the set of the excluded
-- event types, or false if there are none.
function watch_events.take_filters(request)
  local excluded = {}
  for _, filter in ipairs(request.filters or {}) do
    if filter == EVENT_TYPES.set or filter == EVENT_TYPES.delete then
      excluded[filter] = true
    end
  end
  request.filters = nil
  if next(excluded) == nil then
    return false
  end
  return excluded
end

-- Returns the common prefix of a range, computed in the same way as for permission checks.
function watch_events.prefix_of(request)
  local first = request.key
  local last = request.range_end
  if range.is_single(request) then
    return first
  end
  if last == "\0" then
    return ""
  end
  local size = 0
  while size < #first and first:byte(size + 1) == last:byte(size + 1) do
    size = size + 1
  end
  -- If the end is the successor of a prefix, as "a0" is of "a/", the differing byte is part of that
  -- prefix.
  local differs_in_last_byte = size < #first and size + 1 == #last
  if differs_in_last_byte and first:byte(size + 1) + 1 == last:byte(size + 1) then
    return first:sub(1, size + 1)
  end
  return first:sub(1, size)
end

-- Returns the first key of a range and its exclusive end, or nil if the range is unbounded.
function watch_events.bounds_of(request)
  if range.is_single(request) then
    return request.key, request.key .. "\0"
  end
  if request.range_end == "\0" then
    return request.key, nil
  end
  return request.key, request.range_end
end

-- Returns true if a change is within the range of a watch, and its type is not filtered.
function watch_events.matches(watcher, change)
  local excluded = watcher.excluded
  local end_key = watcher.end_key
  if excluded and excluded[EVENT_TYPES[change.type]] then
    return false
  end
  if change.key == watcher.first_key then
    return true
  end
  if change.key <= watcher.first_key then
    return false
  end
  return not end_key or change.key < end_key
end

-- Returns the Event message for a change.
function watch_events.event_of(change, wants_previous)
  local kv, prev_kv
  if change.type == "set" then
    kv = messages.record(change)
  else
    kv = { key = change.key, mod_revision = change.index }
  end
  if wants_previous and change.previous then
    prev_kv = messages.record(change.previous, change.key)
  end
  return { type = EVENT_TYPES[change.type], kv = kv, prev_kv = prev_kv }
end

-- ---- shared responses ---------------------------------------------------------------------------

-- The dispatcher passes the same list of encoded changes, the *source*, to one watch after another,
-- so the results for the latest source are cached.
---@class etcd.SharedCache
---@field source table?
---@field changes table[]? The decoded source; nil if it is unsuitable for a shared response.
---@field responses table<string, string|false> The results of encode_shared(), by watcher.variant.
local shared = { responses = {} }

-- Returns a queued change in the form of mk.Watch.next, or nil if its conversion could be slow.
local function decode_change(queued)
  local change = core.decode_event(queued, KEEP_VALUES_ENCODED)
  if not change or change.type == "set" and type(change.value) ~= "string" then
    return nil
  end
  if change.previous and type(change.previous.value) ~= "string" then
    return nil
  end
  return change
end

-- Returns the decoded changes, or nil if they are unsuitable for a shared response.
function watch_events.decode_shared(source)
  if shared.source == source then
    return shared.changes
  end
  shared = { source = source, responses = {} }
  local changes = {}
  local bytes = 0
  for i, queued in ipairs(source) do
    bytes = bytes + #queued
    if bytes > SHARED_BYTES_MAX then
      return nil
    end
    changes[i] = decode_change(queued)
    if not changes[i] then
      return nil
    end
  end
  shared.changes = changes
  return changes
end

-- Returns the encoded response for the changes that decode_shared() has just returned, or false if
-- it does not fit in one chunk.
function watch_events.encode_shared(session, watcher)
  if shared.responses[watcher.variant] ~= nil then
    return shared.responses[watcher.variant]
  end
  local events = {}
  for i, change in ipairs(shared.changes) do
    events[i] = watch_events.event_of(change, watcher.request.prev_kv)
  end
  local encoded = protobuf.encode(
    session.stream.req.format,
    "WatchResponse",
    { header = messages.header(shared.changes[1].index), events = events }
  )
  -- A large result is a buffer outside the heap, which must be freed.
  if type(encoded) == "userdata" then
    encoded:clear()
  end
  local fits = type(encoded) == "string"
  shared.responses[watcher.variant] = fits and encoded
  return shared.responses[watcher.variant]
end

-- Returns the value of watcher.id_field. Concatenating two protobuf messages merges their fields.
-- Nothing can be appended to a JSON response, so it can be shared only by watches with the ID 0,
-- which may be omitted.
function watch_events.encode_id(format, id)
  if id == 0 then
    return ""
  end
  if format == "protobuf" then
    return protobuf.encode(format, "WatchResponse", { watch_id = id })
  end
end

return watch_events
