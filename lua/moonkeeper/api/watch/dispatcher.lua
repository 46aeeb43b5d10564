-- Distributes key changes to an app's watches (mk.kv.watch). Each watch has a key prefix, a queue,
-- and a *reader*: the task that takes changes from the queue, and waits for `watch.ready` when
-- there are none.
--
-- The entry point is dispatch_batch(). A *batch* is a cursor over changes in log order: next()
-- moves to the next change and returns its log index, and match() returns the watches of its key,
-- or nil. read_part() groups some changes by watch, and dispatch_part() queues them or delivers
-- them directly.
--
-- All changes of one log entry become readable together. A large entry is dispatched in several
-- *parts*, and its readers are woken after the last one. If a queue is full, or if all queues
-- together use too much memory, a watch *falls behind*: it loses its queue and reads the key
-- history instead.
--
-- A task can be killed anywhere in this module, so shared state is changed inside
-- core.call_atomic(). The loops call core.reset_budget(), which can yield, so that a large batch
-- does not exceed the CPU budget.
local bags = require "moonkeeper.api.watch.bag"
local catch_up = require "moonkeeper.api.watch.catch_up"
local core = require "moonkeeper.core"
local queues = require "moonkeeper.api.watch.queue"

local has_unfetched_changes = catch_up.has_unfetched_changes
local push_change = queues.push

local QUEUES_BYTES_MAX = 16 << 20 -- memory of all queues and their changes
local QUEUES_BYTES_TRIMMED = 12 << 20 -- target size after that limit was exceeded
-- A part ends with the change that reaches either of these limits.
local PART_CHANGES_MAX = 16
local PART_BYTES = 64 << 10

local all = {} -- bag of the open watches
local by_prefix = {} -- bag of the watches of each prefix
local count_by_length = {} -- number of watches for each prefix length
local partial_index -- index of the log entry whose remaining parts have yet to be queued

local dispatcher = { watches = all }

--- Must be called inside core.call_atomic().
function dispatcher.add_watch(watch)
  bags.add(all, watch)
  bags.add_by_key(by_prefix, watch.prefix, watch)
  local length = #watch.prefix
  count_by_length[length] = (count_by_length[length] or 0) + 1
end

--- Must be called inside core.call_atomic().
function dispatcher.remove_watch(watch)
  bags.remove(all, watch)
  bags.remove_by_key(by_prefix, watch.prefix, watch)
  local length = #watch.prefix
  if count_by_length[length] > 1 then
    count_by_length[length] = count_by_length[length] - 1
  else
    count_by_length[length] = nil
  end
end

-- ---- queuing ------------------------------------------------------------------------------------

-- Returns the first index that a watch's queue accepts. Unless the script has given a start index
-- (`has_start`), the watch also ignores the entries that the node replays after a restart.
local function first_wanted_index(watch)
  if watch.has_start then
    return watch.from
  end
  return math.max(watch.from, core.replay_index() + 1)
end

dispatcher.first_wanted_index = first_wanted_index

local function list_by_queue_size()
  local watches = bags.list(all)
  table.sort(watches, function(a, b)
    if a.queue.bytes ~= b.queue.bytes then
      return a.queue.bytes > b.queue.bytes
    end
    return a[all] < b[all] -- The positions in the bag break a tie.
  end)
  return watches
end

-- Discards queues, largest first, while the entry at `index` is being dispatched. A change is freed
-- only with the last queue that contains it, so discarding a short queue would rarely help. Freeing
-- more than necessary avoids sorting the watches again for the next change.
local function trim_queues(index)
  for _, watch in ipairs(core.call_atomic(list_by_queue_size)) do
    core.reset_budget() -- This can yield, after which the watch may be closed or fully read.
    if queues.total_bytes <= QUEUES_BYTES_TRIMMED then
      return
    end
    if watch.queue.bytes > 0 then
      core.call_atomic(catch_up.fall_behind, watch, index, index)
    end
  end
end

-- Queues a change, unless the queue is full or the reader must still fetch earlier changes from the
-- history. The watch then falls behind, and reads the change's whole log entry from the history.
---@param change QueuedChange
local function enqueue(watch, change)
  if watch.closed or watch.failure or change.index < first_wanted_index(watch) then
    return
  end
  local queue = watch.queue
  local length = queue.last - queue.first + 1
  if has_unfetched_changes(watch) or length > watch.capacity then
    catch_up.fall_behind(watch, change.index, change.index)
  else
    push_change(queue, change)
  end
end

-- Queues the changes of one part. `is_held` is true if offer_changes() has returned "held". No
-- later change is offered until the reader is idle again, because it would overtake these.
local function enqueue_all(watch, changes, is_held)
  watch.idle_from = false
  for i = 1, #changes do
    enqueue(watch, changes[i])
  end
  -- If the watch has fallen behind, its queue is empty, and there is nothing to hold.
  local queue = watch.queue
  if is_held and queue.first <= queue.last then
    queue.held = changes
  else
    queue.held = nil
  end
end

-- bundled:etcd can send changes without switching to the reader's task. While the reader has
-- nothing to read, an entry with only one part is first offered to watch.deliver(watch, changes).
-- That function must not yield. It returns one of these outcomes:
--   "sent"  The changes are not queued.
--   "held"  The changes are queued, but the reader is not woken. The script must later call
--           Watch:skip_held() or Watch:wake().
--   nil     The changes are queued, and the reader is woken.
--
-- `watch.idle_from` is the first index that may be offered, or false if nothing may.
-- `users_generation` counts changes to the users, and `watch.generation` is its value at the last
-- permission check, if any.
local function offer_changes(watch, changes, users_generation)
  local idle_from = watch.idle_from
  if not idle_from or changes[1].index < idle_from then
    return nil
  end
  local authorized_generation = watch.generation
  if authorized_generation and authorized_generation ~= users_generation then
    return nil -- The reader must first check its permission again.
  end
  return watch.deliver(watch, changes)
end

-- ---- parts --------------------------------------------------------------------------------------

---@class watch.Part
---@field [integer] watch.State The watches that the part concerns.
---@field [watch.State] QueuedChange[] The changes for each of these watches.

local NO_LIST <const> = false -- stands for the list of a watch that is not yet in the part

-- Appends a change to the list of each of the watches. Watches with the same changes get the same
-- list, by which `deliver` recognizes that they can share a response. A list is therefore never
-- modified, but replaced with a longer copy.
---@param part watch.Part
local function add_to_part(part, change, watches)
  local replacements = { [NO_LIST] = { change } } -- the new list for each old list
  for i = 1, #watches do
    core.reset_budget()
    local watch = watches[i]
    local old = part[watch] or NO_LIST
    if old == NO_LIST then
      part[#part + 1] = watch
    elseif not replacements[old] then
      replacements[old] = table.move(old, 1, #old, 1, {})
      table.insert(replacements[old], change)
    end
    part[watch] = replacements[old]
  end
end

-- Returns the next part of the entry at `index`, and the index of the change that follows it in the
-- batch.
local function read_part(batch, index)
  local part = {}
  local count = 0
  local bytes = 0
  local next_index = index
  while next_index == index and count < PART_CHANGES_MAX and bytes < PART_BYTES do
    core.reset_budget()
    local watches = batch:match(by_prefix, count_by_length)
    if watches then
      local change = { index = index, encoded = batch:encoded(), references = 0 }
      add_to_part(part, change, watches)
      count = count + 1
      bytes = bytes + #change.encoded
    end
    next_index = batch:next()
  end
  return part, next_index
end

-- Delivers or queues a part. Adds each watch whose reader must be woken to `to_wake`, but only once
-- per log entry.
local function dispatch_part(part, index, to_wake)
  local users_generation = core.users_generation()
  for _, watch in ipairs(part) do
    core.reset_budget()
    local outcome
    if index ~= partial_index then
      outcome = offer_changes(watch, part[watch], users_generation)
    end
    if outcome ~= "sent" then
      core.call_atomic(enqueue_all, watch, part[watch], outcome == "held")
    end
    if queues.total_bytes > QUEUES_BYTES_MAX then
      trim_queues(index)
    end
    if not outcome and watch.pending_index ~= index then
      watch.pending_index = index
      to_wake[#to_wake + 1] = watch
    end
  end
end

local function wake_readers(to_wake)
  for i = 1, #to_wake do
    core.reset_budget()
    to_wake[i].ready:set()
    to_wake[i] = nil
  end
end

--- Distributes a result of core.changes(). Only one task may call this function.
function dispatcher.dispatch_batch(batch)
  local to_wake = {}
  local index = batch:next()
  while index do
    local part, next_index = read_part(batch, index)
    if next_index == index then -- The entry has further parts.
      partial_index = index
      dispatch_part(part, index, to_wake)
    else
      -- After earlier parts, `partial_index` keeps the entry unreadable until this last one is
      -- queued.
      dispatch_part(part, index, to_wake)
      partial_index = nil
      wake_readers(to_wake)
    end
    index = next_index
  end
end

--- Cleans up after a call of dispatch_batch() that may have been interrupted.
function dispatcher.abandon_batch()
  partial_index = nil
end

--- Returns true if all changes of the same log entry have been queued.
function dispatcher.is_readable(change)
  return change.index ~= partial_index
end

return dispatcher
