-- The position of a watch in the node's key history. Part of ../watch.lua, which declares
-- watch.State.
--
-- A watch's queue receives the changes from the log index `from` on. A watch is *behind* while its
-- reader still needs earlier changes, which it fetches from the history in batches.
--
--   State             Fields that are set       Next state
--   not behind        none                      needs a batch, by start() or fall_behind()
--   needs a batch     history_index             reads a batch, by open_batch()
--   reads a batch     history_index, history    one of the others, when advance() finds no change
--
-- The functions that change the state must be called inside core.call_atomic().
local bags = require "moonkeeper.api.watch.bag"
local queues = require "moonkeeper.api.watch.queue"

local BATCHES_BYTES = 4 << 20 -- divided among the watches that are behind

local catch_up = {}

local behind = {} -- bag of watches

--- Returns the size of the batch that a watch that is behind may request.
function catch_up.get_batch_bytes()
  return BATCHES_BYTES // #behind + 1 -- The share is never 0.
end

--- Makes a watch read the history from `index` on. Its reader has already received the first `skip`
--- changes of that log entry.
function catch_up.start(watch, index, skip)
  watch.history_skip = skip
  watch.history_index = index
  bags.add(behind, watch)
end

-- A batch is outside the Lua heap, and is charged to the watch's user until it is closed.
local function close_batch(watch)
  if watch.history then
    watch.history.batch:close()
  end
  watch.history = nil
end

--- Stops reading the history, in any state.
function catch_up.stop(watch)
  close_batch(watch)
  if watch.history_index then
    bags.remove(behind, watch)
  end
  watch.history_index = nil
end

--- Returns true if some changes are neither in the current batch nor in the queue, which is then
--- empty.
function catch_up.has_unfetched_changes(watch)
  return watch.history_index and watch.history_index < watch.from
end

--- Moves to the next change of the batch. Closes the batch at its end, or where the queue takes
--- over.
function catch_up.advance(watch)
  local index = watch.history.batch:next()
  watch.history.index = index
  if index and index < watch.from then
    return
  end
  if catch_up.has_unfetched_changes(watch) then
    close_batch(watch)
  else
    catch_up.stop(watch)
  end
end

--- Moves to the first change of a new batch. The batch after it would start at `next_index`.
function catch_up.open_batch(watch, batch, next_index)
  watch.history = { batch = batch }
  watch.history_index = next_index
  watch.history_skip = 0
  catch_up.advance(watch)
end

--- Discards a watch's queue. The watch then reads the discarded changes, and the changes of the log
--- entries `first` through `last`, from the history.
function catch_up.fall_behind(watch, first, last)
  local queue = watch.queue
  if not watch.history_index then
    -- The history starts at the oldest discarded change. The reader may have taken a part of its
    -- log entry.
    catch_up.start(watch, queue.index or first, queue.taken)
  end
  watch.queue = queues.discard(queue)
  watch.from = last + 1
  watch.idle_from = false
  watch.ready:set()
end

return catch_up
