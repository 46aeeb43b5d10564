-- mk.kv.watch: an ordered, complete stream of the changes under a prefix.
--
-- All watches in a script share one follower task. That task fetches the changes under the watched prefixes
-- from the node, matches the changed keys in C, and queues the changes without decoding them. Only the task
-- that reads a watch decodes values, so an oversized value affects only the watches that cover its key. A
-- failed watch is closed and reports the error to its reader.
--
-- A queue is only a cache of the node's change history. A watch reads, in this order:
--   1. the listing, if it has asked for the initial keys or has had a gap;
--   2. the history, from `history_index` until just before `from`, if it is behind;
--   3. its queue, which receives the changes from the index `from` on.
-- A watch is behind if it starts in the past or if its queue was discarded for lack of space. Only if the
-- history has lost the changes too does the watch emit a "gap" and list the keys again. A change that the
-- listing already reflects is skipped. All changes made by one log entry become readable together.
--
-- A task can be killed anywhere in this module, so shared state is changed inside core.call_atomic().
local core = require "moonkeeper.core"
local names = require "moonkeeper.names"
local raft = require "moonkeeper.raft"
local task = require "moonkeeper.task"

local QUEUE_MAX = 4096
local QUEUES_BYTES_MAX = 16 << 20 -- memory of all queues and their changes
local QUEUES_BYTES_TRIMMED = 12 << 20 -- what may remain after that limit was exceeded
local CHANGE_OVERHEAD_BYTES = 176 -- a change's table and string header
local SLOT_BYTES = 48 -- a queue's reference to a change, in a table that may be half empty
local BATCHES_BYTES = 4 << 20 -- divided among the watches that read from the history
local PART_CHANGES_MAX, PART_BYTES = 16, 64 << 10 -- A larger log entry is dispatched in several parts.
local WAIT_MS = 60000
local RETRY_MS = 100
local REAUTHORIZE_MS = 1000 -- how often an idle watch checks for permission changes

local Watch = {}
Watch.__index = Watch
Watch.__name = "watch"

-- ---- registry -----------------------------------------------------------------------------------

local all, behind = {}, {}
local by_prefix, by_owner = {}, {}
local lengths = {} -- number of watches per prefix length
local follower -- nil while there is no watch

--- A change in the queues. All watches of its key share one such table.
---@class QueuedChange
---@field index integer Log index.
---@field encoded string
---@field references integer Number of queues that contain the change.

local queued_bytes = 0 -- memory of all queues, in which a shared change counts once

local function size_of(change)
  return CHANGE_OVERHEAD_BYTES + #change.encoded
end

local function retain(change)
  if change.references == 0 then
    queued_bytes = queued_bytes + size_of(change)
  end
  change.references = change.references + 1
  queued_bytes = queued_bytes + SLOT_BYTES
end

local function release(change)
  queued_bytes = queued_bytes - SLOT_BYTES
  change.references = change.references - 1
  if change.references == 0 then
    queued_bytes = queued_bytes - size_of(change)
  end
end

-- `bytes` is the size of the queue's changes, including those that it shares.
-- `taken` counts the changes of the entry `taken_index` that the reader has removed. `held` is the list of
-- all queued changes while they are held; see offer().
local function new_queue()
  return { first = 1, last = 0, bytes = 0, taken_index = 0, taken = 0 }
end

local function drop_queue(watch)
  local queue = watch.queue
  if queue.last == 0 then
    return
  end
  watch.queue = new_queue() -- This can run out of memory, so it precedes the releases.
  for position = queue.first, queue.last do
    release(queue[position])
  end
end

-- A bag is an unordered array. Each item stores its position for constant-time removal.
local function bag_add(bag, item)
  item[bag] = #bag + 1
  bag[#bag + 1] = item
end

local function bag_remove(bag, item)
  local position, last = item[bag], bag[#bag]
  bag[position], last[bag] = last, position
  bag[#bag], item[bag] = nil, nil
end

local function index_add(bags, key, item)
  bags[key] = bags[key] or {}
  bag_add(bags[key], item)
end

local function index_remove(bags, key, item)
  bag_remove(bags[key], item)
  if #bags[key] == 0 then
    bags[key] = nil
  end
end

local function copy_bag(bag)
  return table.move(bag, 1, #bag, 1, {})
end

-- The reader has already received the first `skip` changes of the entry at `index`.
local function enter_history(watch, index, skip)
  watch.history_index, watch.history_skip = index, skip
  bag_add(behind, watch)
end

-- watch.history is { batch, index }, where index belongs to the batch's current change. The batch stays
-- outside the Lua heap, and is charged to the watch's user until it is closed. history_index then refers to
-- the next batch.
local function close_batch(watch)
  if watch.history then
    watch.history.batch:close()
  end
  watch.history = nil
end

local function leave_history(watch)
  close_batch(watch)
  if watch.history_index then
    bag_remove(behind, watch)
  end
  watch.history_index = nil
end

-- Returns true if some changes are neither in the current batch nor in the queue, which is then empty.
local function needs_history(watch)
  return watch.history_index and watch.history_index < watch.from
end

-- Moves to the next change that the queue does not contain.
local function advance_history(watch)
  local index = watch.history.batch:next()
  watch.history.index = index
  if index and index < watch.from then
    return
  end
  if needs_history(watch) then
    close_batch(watch)
  else
    leave_history(watch)
  end
end

local function remove(watch)
  if watch.closed then
    return
  end
  watch.closed, watch.idle_from = true, false
  core.unwatch_prefix(watch.registration)
  drop_queue(watch)
  leave_history(watch)
  bag_remove(all, watch)
  index_remove(by_prefix, watch.prefix, watch)
  if watch.owner then
    index_remove(by_owner, watch.owner, watch)
  end
  local length = #watch.prefix
  lengths[length] = lengths[length] > 1 and lengths[length] - 1 or nil
end

-- ---- queues -------------------------------------------------------------------------------------

-- Returns true if the next event can come only from the queue, provided that the reader is authorized.
local function is_caught_up(watch)
  return not (
    watch.closed
    or watch.failure
    or watch.must_list
    or watch.listed
    or watch.history_index
  )
end

-- Makes the watch read its queued changes, and those of the log entries `first` through `last`, from the
-- history.
local function fall_behind(watch, first, last)
  local queue = watch.queue
  if not watch.history_index then
    local index = queue.first <= queue.last and queue[queue.first].index or first
    enter_history(watch, index, queue.taken_index == index and queue.taken or 0)
  end
  drop_queue(watch)
  watch.from, watch.idle_from = last + 1, false
  watch.ready:set()
end

-- Returns the first index that the queue accepts. A watch without a start index ignores the entries that the
-- node replays after a restart.
local function first_wanted_index(watch)
  return watch.has_start and watch.from or math.max(watch.from, core.replay_index() + 1)
end

-- Reads a watch's changes from the history. bundled:etcd narrows the prefix with `first_key` and `end_key`,
-- so that evicted changes to other keys do not count as lost.
local function read_changes(watch, from, last, batch_bytes)
  return core.changes(watch.prefix, from, 0, watch.first_key, watch.end_key, last, batch_bytes)
end

-- `answers` avoids repeating the request for watches of the same keys.
local function is_unchanged(watch, from, last, answers)
  local question = ("sssj"):pack(watch.prefix, watch.first_key or "", watch.end_key or "", from)
  if answers[question] == nil then
    local batch <close>, next_index, compacted = read_changes(watch, from, last)
    answers[question] = batch ~= nil and not compacted and not batch:next() and next_index > last
  end
  return answers[question]
end

-- The follower has missed the log entries `first` through `last`. A watch that they do not concern keeps its
-- queue, because the history may have lost the queued changes too.
local function skip_entries(first, last)
  local answers = {}
  for _, watch in ipairs(core.call_atomic(copy_bag, all)) do
    core.reset_budget()
    local from = math.max(first, first_wanted_index(watch))
    local is_affected = from <= last
      and not watch.closed
      and not is_unchanged(watch, from, last, answers)
    if is_affected and not watch.closed then
      core.call_atomic(fall_behind, watch, from, last)
    end
  end
end

local function list_by_queue_size()
  local watches = copy_bag(all)
  table.sort(watches, function(a, b)
    if a.queue.bytes ~= b.queue.bytes then
      return a.queue.bytes > b.queue.bytes
    end
    return a[all] < b[all]
  end)
  return watches
end

-- Discards queues, largest first, while the entry at `index` is being dispatched. A change is freed
-- only with the last queue that contains it, so discarding a short queue would rarely help. Freeing
-- more than necessary avoids sorting the watches again for the next change.
local function trim_queues(index)
  for _, watch in ipairs(core.call_atomic(list_by_queue_size)) do
    core.reset_budget() -- This can yield, after which the watch may be closed or fully read.
    if queued_bytes <= QUEUES_BYTES_TRIMMED then
      return
    end
    if watch.queue.bytes > 0 then
      core.call_atomic(fall_behind, watch, index, index)
    end
  end
end

---@param change QueuedChange
local function enqueue(watch, change)
  if watch.closed or watch.failure or change.index < first_wanted_index(watch) then
    return
  end
  local queue = watch.queue
  if needs_history(watch) or queue.last - queue.first >= watch.capacity then
    return fall_behind(watch, change.index, change.index)
  end
  queue[queue.last + 1] = change
  queue.last = queue.last + 1
  queue.bytes = queue.bytes + size_of(change)
  retain(change)
end

local function enqueue_all(watch, changes, is_held)
  watch.idle_from = false
  for i = 1, #changes do
    enqueue(watch, changes[i])
  end
  local queue = watch.queue
  queue.held = is_held and queue.first <= queue.last and changes or nil -- It may have been discarded.
end

local function dequeue(queue)
  local change = queue[queue.first]
  queue[queue.first], queue.held = nil, nil
  queue.bytes = queue.bytes - size_of(change)
  release(change)
  queue.first = queue.first + 1
  queue.taken = queue.taken_index == change.index and queue.taken + 1 or 1
  queue.taken_index = change.index
  return change
end

-- ---- the follower --------------------------------------------------------------------------------

local dispatch_index -- index of the entry that is being queued in several parts

-- Returns true if all changes of the entry have been queued.
local function is_readable(change)
  return change.index ~= dispatch_index
end

-- bundled:etcd can send changes without switching to the reader's task. While the reader has nothing to
-- read, `idle_from` is set, and an entry with only one part is first offered to `deliver(watch, changes)`.
-- That function must not yield. It returns "sent", nil to decline, or "held" to have the changes queued
-- without waking the reader, in which case the script must later call skip_held() or wake().
local function offer(watch, changes, generation)
  local from, checked = watch.idle_from, watch.generation
  if not from or changes[1].index < from or checked and checked ~= generation then
    return nil
  end
  return watch.deliver(watch, changes)
end

-- A part is an array of watches that also maps each of them to the list of its changes. Watches with the same
-- changes get the same list, by which `deliver` recognizes that they can share a response.
local function add_to_part(part, change, watches)
  local extended = { [false] = { change } } -- the new lists, by the old ones
  for i = 1, #watches do
    core.reset_budget()
    local watch = watches[i]
    local old = part[watch] or false
    if not old then
      part[#part + 1] = watch
    elseif not extended[old] then
      extended[old] = table.move(old, 1, #old, 1, {})
      table.insert(extended[old], change)
    end
    part[watch] = extended[old]
  end
end

-- Returns the next part of the entry at `index`, and the index of the change that follows it in the batch.
local function read_part(batch, index)
  local part, count, bytes, next_index = {}, 0, 0, index
  while next_index == index and count < PART_CHANGES_MAX and bytes < PART_BYTES do
    core.reset_budget()
    local watches = batch:match(by_prefix, lengths)
    if watches then
      local change = { index = index, encoded = batch:encoded(), references = 0 }
      add_to_part(part, change, watches)
      count, bytes = count + 1, bytes + #change.encoded
    end
    next_index = batch:next()
  end
  return part, next_index
end

-- Adds each watch to `pending` once per entry, however many parts the entry has.
local function dispatch(part, index, pending)
  local generation = core.users_generation()
  for _, watch in ipairs(part) do
    core.reset_budget()
    local outcome = index ~= dispatch_index and offer(watch, part[watch], generation)
    if outcome ~= "sent" then
      core.call_atomic(enqueue_all, watch, part[watch], outcome == "held")
    end
    if queued_bytes > QUEUES_BYTES_MAX then
      trim_queues(index)
    end
    if not outcome and watch.pending_index ~= index then
      watch.pending_index = index
      pending[#pending + 1] = watch
    end
  end
end

local function wake_pending(pending)
  for i = 1, #pending do
    core.reset_budget()
    pending[i].ready:set()
    pending[i] = nil
  end
end

local function dispatch_batch(batch)
  local pending, index = {}, batch:next()
  while index do
    local part, next_index = read_part(batch, index)
    if next_index == index then
      dispatch_index = index
    end
    dispatch(part, index, pending)
    if next_index ~= index then
      dispatch_index = nil
      wake_pending(pending)
    end
    index = next_index
  end
end

local FOLLOWER_FAILED =
  core.error("canceled", "cannot watch for changes: the script's watch task failed")

-- Fails all watches unless the follower ended normally. Allocates no objects, because the usual cause is
-- the memory limit. The next new watch starts another follower.
local function fail_all(self)
  if follower ~= self then
    return
  end
  follower, dispatch_index = nil, nil
  for i = 1, #all do
    all[i].failure, all[i].idle_from = FOLLOWER_FAILED, false
    all[i].ready:set()
  end
end

local Follower = {
  __close = function(self)
    core.call_atomic(fail_all, self)
  end,
}

local function retire_if_idle()
  if #all == 0 then
    follower = nil
  end
  return not follower
end

local function follow(self)
  local _ <close> = self
  while not core.call_atomic(retire_if_idle) do
    local from = self.next_index
    local batch <close>, next_index, compacted = core.changes(nil, from, WAIT_MS)
    if batch then
      self.next_index = next_index -- watches added from now on start after this batch
      if compacted then
        skip_entries(from, next_index - 1)
      end
      dispatch_batch(batch)
      self.queued_until = next_index
    else -- The node is shutting down or overloaded.
      task.sleep(RETRY_MS)
    end
  end
end

local function start_follower()
  local self = setmetatable({ next_index = core.next_index() }, Follower)
  self.queued_until = self.next_index -- all earlier changes are in the queues
  core.spawn_shared(follow, self)
  return self
end

local function add(watch, from)
  follower = follower or start_follower()
  -- The follower receives only those changes under this prefix whose index is at least registered_index.
  watch.registration, watch.registered_index = core.watch_prefix(watch.prefix)
  watch.from = math.max(from or core.next_index(), follower.next_index, watch.registered_index)
  watch.has_start = from ~= nil
  -- The node applies entries while its local apps are loading.
  if not from and core.starts_with_node() then
    from = core.replay_index() + 1
  end
  -- A listing reflects every change in the history.
  if from and from < watch.from and not watch.must_list then
    enter_history(watch, from, 0)
  end
  watch.owner = core.watch_exit()
  bag_add(all, watch)
  index_add(by_prefix, watch.prefix, watch)
  if watch.owner then
    index_add(by_owner, watch.owner, watch)
  end
  lengths[#watch.prefix] = (lengths[#watch.prefix] or 0) + 1
end

-- The reaper closes the watches left open by finished tasks. The reaper does not run until this generation of
-- the script becomes active, so during a reload, watches also wait for the reaper to start.
local reaper
local reaper_started = task.event()

local function reap()
  reaper_started:set()
  while true do
    local owner = core.next_exit()
    while by_owner[owner] do
      by_owner[owner][1]:close()
      core.reset_budget() -- This can yield, after which the owner may have no watches left.
    end
  end
end

local function start_reaper()
  if not reaper or reaper:is_done() then
    reaper = core.spawn_shared(reap)
  end
end

-- ---- reading -------------------------------------------------------------------------------------

local PERMANENT = { denied = true, invalid = true, rejected = true, too_large = true }

-- Fails the watch if the error is permanent.
local function fail_if_permanent(watch, err)
  if PERMANENT[err.code] then
    watch.failure = err
  end
end

-- Returns the event for a queued change, or fails the watch and returns nil. The etcd script sets
-- keeps_values_encoded, which is not part of the public API.
local function decode(watch, queued_change)
  local ok, change, err =
    pcall(core.decode_change, queued_change.encoded, watch.keeps_values_encoded)
  if not ok or not change then
    watch.failure = err or core.error("too_large", "cannot decode a change: " .. tostring(change))
    return nil
  end
  local event = change.after or {}
  event.type = change.after and "set" or "delete"
  event.key, event.index, event.previous = change.key, change.index, change.before
  return event
end

-- Reads the next page of the listing, which precedes queued changes. Returns false to request a
-- retry.
function Watch:read_page()
  local pages = self.pages or {}
  local after = pages[1] and pages[#pages].upto
  local page, err = raft.query(
    "kv",
    "list",
    { prefix = self.prefix, after = after, limit = 1000 },
    { read = "local" }
  )
  if not page then
    fail_if_permanent(self, err)
    return false
  end
  pages[#pages + 1] = { index = page.index, upto = page.next }
  self.capacity = self.capacity + #page.items -- A long listing must not cause a queue overflow.
  self.pages, self.listed = pages, { items = page.items, first = 1, is_last = not page.next }
  return true
end

-- The listing that follows a gap replaces all changes before `from`.
local function mark_gap(watch, index)
  leave_history(watch)
  watch.gap_index, watch.must_list, watch.pages, watch.capacity = index, true, nil, QUEUE_MAX
end

local function open_batch(watch, batch, next_index)
  watch.history, watch.history_index, watch.history_skip = { batch = batch }, next_index, 0
  advance_history(watch)
end

-- Reads the next batch from the history. Returns false to request a retry.
function Watch:read_history()
  local position = self.history_index
  local from, skip = position, self.history_skip
  -- The history may have lost changes that the whole listing reflects.
  if self.pages and from <= self.pages[1].index then
    from, skip = self.pages[1].index + 1, 0
  end
  local batch, next_or_err, compacted
  if skip > 0 then -- `skip` counts queued changes, which first_key and end_key do not narrow.
    batch, next_or_err, compacted = core.changes(self.prefix, from, 0, nil, nil, from)
  else
    batch, next_or_err, compacted = read_changes(self, from, nil, BATCHES_BYTES // #behind + 1)
  end
  if not batch then
    fail_if_permanent(self, next_or_err)
    return false
  end
  for _ = 1, skip do
    core.reset_budget()
    batch:next()
  end
  if self.history or self.history_index ~= position then -- Another task has closed or read the watch.
    batch:close()
  elseif compacted then
    batch:close()
    core.call_atomic(mark_gap, self, from - 1)
  else
    core.call_atomic(open_batch, self, batch, next_or_err)
  end
  return true
end

-- Checks that the task's user may read the prefix, because the shared follower bypasses permissions.
-- Returns the generation of the user table that was checked, or nil, err.
local function authorize(prefix)
  local generation = core.users_generation()
  local probe <close>, err = core.changes(prefix, core.next_index(), 0)
  if not probe then
    return nil, err
  end
  return generation
end

local function needs_authorization(watch)
  return watch.generation and watch.generation ~= core.users_generation()
end

-- Returns false to request a retry.
function Watch:reauthorize()
  local generation, err = authorize(self.prefix)
  if generation then
    self.generation = generation
  else
    fail_if_permanent(self, err)
  end
  return generation ~= nil
end

local function needs_page(watch)
  local listed = watch.listed
  return watch.must_list or listed and not listed.is_last and listed.first > #listed.items
end

-- Performs any request that must complete before the next event is delivered. Returns false if the
-- caller should retry, or nil if no request is needed.
function Watch:read_ahead()
  if needs_authorization(self) then
    return self:reauthorize()
  elseif needs_page(self) then
    local done = self:read_page()
    if done then
      self.must_list = false
    end
    return done
  elseif self.history_index and not self.history and not self.listed then
    return self:read_history()
  end
end

-- Returns true if the listing already reflects the event. Each page was read at its own index.
function Watch:is_listed(event)
  local pages = self.pages
  if not pages then
    return false
  end
  if event.index > pages[#pages].index then
    self.pages = nil -- All later events are also newer than the listing.
    return false
  end
  local low, high = 1, #pages -- bounds of the first page that reaches the key; the last page has no `upto`
  while low < high do
    local middle = (low + high) // 2
    if event.key <= pages[middle].upto then
      high = middle
    else
      low = middle + 1
    end
  end
  return event.index <= pages[low].index
end

local function is_redundant(watch, change)
  local event = watch.pages and decode(watch, change)
  return event and watch:is_listed(event)
end

-- Returns true if no further event will be delivered for the log entry at `index`.
function Watch:is_entry_complete(index)
  while self.history and self.history.index == index do
    if not (self.pages and is_redundant(self, { encoded = self.history.batch:encoded() })) then
      return false
    end
    core.call_atomic(advance_history, self)
  end
  local changes, position = self.queue, self.queue.first
  while changes[position] and changes[position].index == index do
    if not is_redundant(self, changes[position]) then
      return false
    end
    position = position + 1
  end
  return not self.closed
end

-- Returns the next event of the listing if there is one. Otherwise returns the next encoded change
-- and true, or nil if no change is available.
local function pop(watch)
  if needs_authorization(watch) then
    return nil
  end
  local listed, history, queue = watch.listed, watch.history, watch.queue
  if history then
    local change = { index = history.index, encoded = history.batch:encoded() }
    advance_history(watch)
    return change, true
  elseif listed then
    local item = listed.items[listed.first]
    if not item then
      watch.listed = nil
      return { type = "synced", index = watch.pages[1].index }
    end
    listed.items[listed.first] = false
    listed.first = listed.first + 1
    return {
      type = "set",
      key = item.key,
      value = item.value,
      version = item.version,
      index = item.version,
    }
  elseif queue.first <= queue.last and is_readable(queue[queue.first]) then
    return dequeue(queue), true
  end
end

-- Waits until the watch may have work to do. Returns false if until_ms passes first.
local function wait_ready(watch, until_ms)
  local ms = until_ms and math.max(0, until_ms - core.now_ms())
  local polls = watch.generation and (not ms or ms > REAUTHORIZE_MS)
  return needs_authorization(watch)
    or watch.ready:wait(polls and REAUTHORIZE_MS or ms)
    or polls
    or not ms
end

-- Waits up to ms for the next event. Returns nil if the watch is closed, or nil and an error on
-- timeout or failure.
function Watch:next(ms)
  local until_ms = core.until_ms(ms)
  core.reset_budget()
  while not self.closed do
    self.ready:clear()
    if self.failure then
      self:close()
      break
    elseif self.gap_index then
      local event = { type = "gap", index = self.gap_index }
      self.gap_index = nil
      return event
    end
    local is_read = self:read_ahead()
    self.must_retry = is_read == false and not self.failure
    if self.must_retry then -- The node is starting, or the user is at one of its limits.
      if until_ms and core.now_ms() >= until_ms then
        return nil, core.error("timeout", "the state of this node cannot be read yet")
      end
      task.sleep(RETRY_MS)
    elseif is_read == nil then
      local event, is_change = core.call_atomic(pop, self)
      if not event then
        if not wait_ready(self, until_ms) then
          return nil, core.error("timeout", "timed out waiting for a change")
        end
      elseif not is_change then
        return event
      else
        event = decode(self, event)
        if event and not self:is_listed(event) then
          event.last = self:is_entry_complete(event.index)
          return event
        end
        core.reset_budget() -- A long listing can make a long run of changes redundant.
      end
    end
  end
  return nil, self.failure or nil
end

local function is_following(watch)
  return is_caught_up(watch) and not needs_authorization(watch)
end

local function is_idle(watch)
  local change = watch.queue[watch.queue.first]
  watch.ready:clear()
  local is_waiting = is_following(watch) and not (change and is_readable(change))
  watch.idle_from = is_waiting and not change and watch.deliver and watch.from or false
  return is_waiting
end

-- Waits until next() has work to do. Does not decode any events.
function Watch:wait()
  core.check()
  if self.must_retry then
    task.sleep(RETRY_MS)
  end
  while core.call_atomic(is_idle, self) do
    wait_ready(self)
  end
end

-- Returns the held changes if nothing else has happened to the watch since; see offer().
function Watch:peek_held()
  return is_following(self) and self.queue.held or nil
end

-- Removes the changes that peek_held() has returned.
function Watch:skip_held()
  for _ = 1, #self.queue.held do
    core.call_atomic(dequeue, self.queue)
  end
  self.idle_from = self.from
end

function Watch:wake()
  self.ready:set()
end

-- Returns true while the watch holds unread changes from the history.
function Watch:has_batch()
  return self.history ~= nil
end

-- Returns the first index whose changes the reader may not have received, or nil if it is unknown.
local function first_unread_index(watch)
  if not is_following(watch) then
    return nil
  end
  local change = watch.queue[watch.queue.first]
  return change and change.index or math.max(follower.queued_until, watch.registered_index)
end

-- Returns a log index up to which next() has returned every change, or nil while the watch is catching up.
function Watch:progress()
  local from = core.call_atomic(first_unread_index, self)
  if not from then
    return nil
  end
  -- The follower's position does not advance past entries that do not change a watched key.
  local batch <close>, next_index, compacted = read_changes(self, from)
  if not batch or compacted then
    return from - 1
  end
  return (batch:next() or next_index) - 1
end

-- The iterator raises an error on failure, because a for loop would treat nil as the end of the
-- watch.
function Watch:__call(ms)
  local event, err = self:next(ms)
  if event then
    return event
  end
  if self.failure then
    error(self.failure, 0)
  end
  return nil, err
end

function Watch:close()
  core.call_atomic(remove, self)
  self.ready:set()
end

Watch.__close = Watch.close

local function check_args(prefix, opts)
  if type(prefix) ~= "string" then
    error("prefix must be a string, got " .. type(prefix), 3)
  end
  names.check_options(opts, { initial = "boolean", from_index = true }, 3)
  local from = opts.from_index
  if from ~= nil and (math.type(from) ~= "integer" or from < 1) then
    error("from_index must be a log index (a positive integer)", 3)
  end
end

local function watch(prefix, opts)
  opts = opts or {}
  check_args(prefix, opts)
  core.ticket() -- Raises an error if the caller cannot yield.
  local generation, err
  if core.runs_as_user() then
    generation, err = authorize(prefix)
  end
  if err then
    return nil, err
  end
  core.call_atomic(start_reaper)
  -- After a wait, this watch and the task's next ones would miss the changes since the node started.
  if not core.starts_with_node() then
    reaper_started:wait()
  end
  core.reset_budget()
  local self = setmetatable({
    prefix = prefix,
    queue = new_queue(),
    capacity = QUEUE_MAX,
    failure = false,
    generation = generation,
    idle_from = false,
    ready = task.event(),
    must_list = opts.initial and true or false,
  }, Watch)
  core.call_atomic(add, self, opts.from_index)
  return self, nil, nil, self
end

return watch
