-- Distributes key changes to an app's watches (mk.kv.watch). Each watch has a key prefix, a queue,
-- and a *reader*: the task that takes changes from the queue, and waits for `watch.ready` when
-- there are none.
--
-- The entry point is dispatch_batch(). A *batch* is a cursor over changes in log order. It is
-- dispatched in *parts*: Batch:read_part() groups some of its changes by prefix, and
-- dispatch_part() queues each group as a parcel or delivers it directly.
--
-- All changes of one log entry become readable together, even if a part ends within the entry. If a
-- queue is full, or if all queues together use too much memory, a watch *falls behind*: it loses
-- its queue and reads the key history instead.
--
-- A task can be killed anywhere in this module, so shared state is changed inside
-- core.call_atomic(). The loops call core.reset_budget(), which can yield, so that a large batch
-- does not exceed the CPU budget.
local bags = require "moonkeeper.api.watch.bag"
local catch_up = require "moonkeeper.api.watch.catch_up"
local core = require "moonkeeper.core"
local queues = require "moonkeeper.api.watch.queue"

local has_unfetched_changes = catch_up.has_unfetched_changes

local QUEUES_BYTES_MAX = 16 << 20 -- memory of all queues and their changes
local QUEUES_BYTES_TRIMMED = 12 << 20 -- target size after that limit was exceeded
local PART_CHANGES_MAX = 256
local OFFER_CHANGES_MAX = 16 -- replaces that limit once changes may be offered
local ALL_READABLE <const> = math.maxinteger

local all = {} -- bag of the open watches
local by_prefix = {} -- bag of the watches of each prefix
local count_by_length = {} -- number of watches for each prefix length

local dispatcher = {
  watches = all,
  unreadable_from = ALL_READABLE, -- first log index whose changes may be only partly queued
  makes_offers = false, -- true once a watch has had a `deliver` function
}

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

-- Discards queues, largest first, while the entry at `index` is being dispatched. A parcel is freed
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

-- Queues a parcel, unless the queue is full or the reader must still fetch earlier changes from the
-- history. The watch then falls behind, and reads the parcel's log entries from the history.
--
-- `is_held` is true if offer_changes() has returned "held". No later change is offered until the
-- reader is idle again, because it would overtake these.
---@param parcel watch.Parcel
local function enqueue(watch, parcel, is_held)
  local queue = watch.queue
  watch.idle_from = false
  queue.held = false
  local wanted = queues.cut_parcel(parcel, first_wanted_index(watch))
  if not wanted or watch.closed or watch.failure then
    return
  end
  if has_unfetched_changes(watch) or queue.length + #wanted.changes - 1 > watch.capacity then
    catch_up.fall_behind(watch, wanted.first_index, wanted.last_index)
  else
    queues.push(queue, wanted)
    queue.held = is_held and wanted.changes
  end
end

-- bundled:etcd can send changes without switching to the reader's task. While the reader has
-- nothing to read, a part that is one whole entry is first offered to
-- watch.deliver(watch, changes). All watches of a prefix receive the same list. That function must
-- not yield. It returns one of these outcomes:
--   "sent"  The changes are not queued.
--   "held"  The changes are queued, but the reader is not woken. The script must later call
--           Watch:skip_held() or Watch:wake().
--   nil     The changes are queued, and the reader is woken.
--
-- `watch.idle_from` is the first index that may be offered, or false if nothing may.
-- `users_generation` counts changes to the users, and `watch.generation` is its value at the last
-- permission check, if any.
local function offer_changes(watch, parcel, users_generation)
  local idle_from = watch.idle_from
  if not idle_from or parcel.first_index < idle_from then
    return nil
  end
  local authorized_generation = watch.generation
  if authorized_generation and authorized_generation ~= users_generation then
    return nil -- The reader must first check its permission again.
  end
  return watch.deliver(watch, parcel.changes)
end

-- ---- parts --------------------------------------------------------------------------------------

---@class watch.Part
---@field [integer] watch.State[] The bags of the prefixes that the part concerns.
---@field [watch.State[]] string[] The encoded changes for each of these bags.

-- Delivers or queues a part, whose last change is at `last_index`. Adds each watch whose reader
-- must be woken to `to_wake`, unless it is already there.
---@param part watch.Part
local function dispatch_part(part, last_index, may_offer, to_wake)
  local users_generation = core.users_generation()
  for _, bag in ipairs(part) do
    local parcel = queues.new_parcel(part[bag])
    local watches = bags.list(bag) -- Other tasks can change the bag during the loop.
    for i = 1, #watches do
      core.reset_budget()
      local watch = watches[i]
      local outcome = may_offer and offer_changes(watch, parcel, users_generation)
      if outcome ~= "sent" then
        core.call_atomic(enqueue, watch, parcel, outcome == "held")
      end
      if queues.total_bytes > QUEUES_BYTES_MAX then
        trim_queues(last_index)
      end
      if not outcome and watch.to_wake ~= to_wake then
        watch.to_wake = to_wake
        to_wake[#to_wake + 1] = watch
      end
    end
  end
end

local function wake_readers(to_wake)
  for i = 1, #to_wake do
    core.reset_budget()
    to_wake[i].to_wake = false
    to_wake[i].ready:set()
    to_wake[i] = nil
  end
end

--- Distributes a result of core.changes(). Only one task may call this function.
function dispatcher.dispatch_batch(batch)
  local to_wake = {}
  local has_changes = batch:next() ~= nil
  while has_changes do
    core.reset_budget()
    local makes_offers = dispatcher.makes_offers
    local changes_max = makes_offers and OFFER_CHANGES_MAX or PART_CHANGES_MAX
    local part, last_index, next_index =
      batch:read_part(by_prefix, count_by_length, changes_max, makes_offers)
    -- An entry that an earlier part has begun stays unreadable until this part has been queued.
    local is_cut = next_index == last_index
    if is_cut then
      dispatcher.unreadable_from = math.min(dispatcher.unreadable_from, last_index)
    end
    local may_offer = makes_offers and dispatcher.unreadable_from == ALL_READABLE
    dispatch_part(part, last_index, may_offer, to_wake)
    if is_cut then
      dispatcher.unreadable_from = last_index
    else
      dispatcher.unreadable_from = ALL_READABLE
      wake_readers(to_wake)
    end
    has_changes = next_index ~= nil
  end
end

--- Cleans up after a call of dispatch_batch() that may have been interrupted.
function dispatcher.abandon_batch()
  dispatcher.unreadable_from = ALL_READABLE
end

return dispatcher
