-- The queues in which changes wait for the readers of watches, and the accounting of their memory.
--
-- A queue holds *parcels* of consecutive changes, so that queuing costs little for each change. All
-- watches of a prefix share a parcel, and it counts once. Queues are modified inside
-- core.call_atomic().
local core = require "moonkeeper.core"

local change_index = core.change_index

local PARCEL_OVERHEAD_BYTES = 320 -- its two tables
local CHANGE_OVERHEAD_BYTES = 56 -- a string header, and a slot in an array that may be half empty
local SLOT_BYTES = 48 -- a queue's reference to a parcel, in a table that may be half empty

---@class watch.Parcel
---@field changes string[] Encoded changes in log order. Never empty, and never modified.
---@field first_index integer Log index of the first change.
---@field last_index integer Log index of the last change.
---@field bytes integer
---@field references integer Number of queues that contain the parcel.

---@class watch.Queue
---@field [integer] watch.Parcel The parcels, at the positions `first` through `last`.
---@field first integer
---@field last integer
---@field position integer Position of the oldest change in the first parcel.
---@field index integer|false Log index of that change, or false if the queue is empty.
---@field taken integer Number of changes with that index that the reader has removed.
---@field length integer Number of changes.
---@field bytes integer Size of the parcels, including parcels that other queues share.
---@field held string[]|false All queued changes, while bundled:etcd means to send them without the reader.
---@field is_only_source boolean True once the reader has found that it needs no listing or history.

local queues = {
  total_bytes = 0, -- memory of all queues of the app
}

---@param changes string[]
---@return watch.Parcel
function queues.new_parcel(changes)
  local count = #changes
  local bytes = PARCEL_OVERHEAD_BYTES + count * CHANGE_OVERHEAD_BYTES
  for i = 1, count do
    bytes = bytes + #changes[i]
  end
  local first_index = change_index(changes[1])
  return {
    changes = changes,
    first_index = first_index,
    last_index = count == 1 and first_index or change_index(changes[count]),
    bytes = bytes,
    references = 0,
  }
end

--- Returns a parcel with the changes from a log index on, or nil if there are none.
---@param parcel watch.Parcel
---@return watch.Parcel?
function queues.cut_parcel(parcel, index)
  if parcel.first_index >= index then
    return parcel
  elseif parcel.last_index < index then
    return nil
  end
  local changes = parcel.changes
  local first = 2
  while change_index(changes[first]) < index do
    first = first + 1
  end
  return queues.new_parcel(table.move(changes, first, #changes, 1, {}))
end

---@return watch.Queue
function queues.new()
  return {
    first = 1,
    last = 0,
    position = 1,
    index = false,
    taken = 0,
    length = 0,
    bytes = 0,
    held = false,
    is_only_source = false,
  }
end

local function release_parcel(parcel)
  local freed_bytes = SLOT_BYTES
  parcel.references = parcel.references - 1
  if parcel.references == 0 then
    freed_bytes = freed_bytes + parcel.bytes
  end
  queues.total_bytes = queues.total_bytes - freed_bytes
end

---@param parcel watch.Parcel
function queues.push(queue, parcel)
  queue[queue.last + 1] = parcel
  queue.last = queue.last + 1
  queue.index = queue.index or parcel.first_index
  queue.length = queue.length + #parcel.changes
  queue.bytes = queue.bytes + parcel.bytes

  local added_bytes = SLOT_BYTES
  if parcel.references == 0 then
    added_bytes = added_bytes + parcel.bytes
  end
  parcel.references = parcel.references + 1
  queues.total_bytes = queues.total_bytes + added_bytes
end

-- Removes the first parcel. Returns the log index of the next change, or false.
local function drop_parcel(queue)
  local parcel = queue[queue.first]
  queue[queue.first] = nil
  queue.first = queue.first + 1
  queue.position = 1
  queue.bytes = queue.bytes - parcel.bytes
  queue.held = false
  release_parcel(parcel)
  return queue.length > 0 and queue[queue.first].first_index
end

--- Removes and returns the oldest change. The queue must not be empty.
---@return string
function queues.pop(queue)
  local changes = queue[queue.first].changes
  local position = queue.position
  local following = changes[position + 1]
  queue.length = queue.length - 1
  local index
  if following then
    index = change_index(following)
    queue.position = position + 1
    queue.held = false
  else
    index = drop_parcel(queue)
  end
  queue.taken = index == queue.index and queue.taken + 1 or 0
  queue.index = index
  return changes[position]
end

--- Iterates over the log indexes and the changes, oldest first. The queue must not be modified.
function queues.iterate(queue)
  local at = queue.first
  local position = queue.position - 1
  return function()
    position = position + 1
    if queue[at] and position > #queue[at].changes then
      at = at + 1
      position = 1
    end
    local change = queue[at] and queue[at].changes[position]
    return change and change_index(change), change
  end
end

--- Releases the changes of a queue, and returns an empty queue to use in its place.
function queues.discard(queue)
  if queue.last == 0 then -- The queue has never been used.
    queue.is_only_source = false
    return queue
  end
  local empty = queues.new() -- This can run out of memory, so it precedes the releases.
  for position = queue.first, queue.last do
    release_parcel(queue[position])
  end
  return empty
end

return queues
