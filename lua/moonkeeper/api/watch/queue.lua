-- The queues in which changes wait for the readers of watches, and the accounting of their memory.
-- A change that is in several queues counts once. Queues are modified inside core.call_atomic().

local CHANGE_OVERHEAD_BYTES = 176 -- a change's table and string header
local SLOT_BYTES = 48 -- a queue's reference to a change, in a table that may be half empty

--- A change in the queues. All watches of its key share one such table.
---@class QueuedChange
---@field index integer Log index.
---@field encoded string
---@field references integer Number of queues that contain the change.

---@class watch.Queue
---@field [integer] QueuedChange The changes, at the positions `first` through `last`.
---@field first integer
---@field last integer
---@field bytes integer Size of the changes, including changes that other queues share.
---@field taken_index integer Log index of the change that the reader has removed last.
---@field taken integer Number of changes with that index that the reader has removed.
---@field held QueuedChange[]? All queued changes, while bundled:etcd means to send them without the reader.

local queues = {
  total_bytes = 0, -- memory of all queues of the app
}

---@return watch.Queue
function queues.new()
  return { first = 1, last = 0, bytes = 0, taken_index = 0, taken = 0 }
end

local function size_of(change)
  return CHANGE_OVERHEAD_BYTES + #change.encoded
end

local function release_change(change)
  local freed_bytes = SLOT_BYTES
  change.references = change.references - 1
  if change.references == 0 then
    freed_bytes = freed_bytes + size_of(change)
  end
  queues.total_bytes = queues.total_bytes - freed_bytes
end

---@param change QueuedChange
function queues.push(queue, change)
  local change_bytes = size_of(change)
  queue[queue.last + 1] = change
  queue.last = queue.last + 1
  queue.bytes = queue.bytes + change_bytes

  local added_bytes = SLOT_BYTES
  if change.references == 0 then
    added_bytes = added_bytes + change_bytes
  end
  change.references = change.references + 1
  queues.total_bytes = queues.total_bytes + added_bytes
end

--- Removes and returns the oldest change. The queue must not be empty.
function queues.pop(queue)
  local change = queue[queue.first]
  queue[queue.first] = nil
  queue.held = nil
  queue.bytes = queue.bytes - size_of(change)
  release_change(change)
  queue.first = queue.first + 1
  if queue.taken_index == change.index then
    queue.taken = queue.taken + 1
  else
    queue.taken = 1
    queue.taken_index = change.index
  end
  return change
end

--- Releases the changes of a queue, and returns an empty queue to use in its place.
function queues.discard(queue)
  if queue.last == 0 then -- The queue has never been used.
    return queue
  end
  local empty = queues.new() -- This can run out of memory, so it precedes the releases.
  for position = queue.first, queue.last do
    release_change(queue[position])
  end
  return empty
end

return queues
