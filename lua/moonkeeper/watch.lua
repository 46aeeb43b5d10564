-- mk.kv.watch: an ordered, complete stream of the changes under a prefix.
--
-- The watches of a script share one follower task. It fetches changes from the node, matches their keys in C
-- and queues them still encoded. Only the task that reads a watch decodes values, so an oversized value fails
-- only the watches of its key. A failed watch is closed and reports the error to its reader.
--
-- Initial keys come from the local state, and changes older than the follower from the node's history. A
-- change that the listing already reflects is skipped. If changes are lost (a snapshot was installed or the
-- reader is too slow), the watch emits a "gap" and lists the keys again. All changes of one log entry become
-- readable together.
--
-- Tasks can be preempted anywhere in this module, so shared state is changed inside core.undivided().
local core = require "moonkeeper.core"
local names = require "moonkeeper.names"
local raft = require "moonkeeper.raft"
local task = require "moonkeeper.task"

local QUEUE_MAX = 4096
local QUEUES_BYTES_MAX = 16 << 20 -- encoded changes in all queues
local WAIT_MS = 60000

local Watch = {}
Watch.__index = Watch
Watch.__name = "watch"

-- ---- all watches ---------------------------------------------------------------------------------

local all = {}
local by_prefix, by_owner = {}, {}
local lengths = {} -- of their prefixes: how many have this one
local follower -- nil while there is no watch

local queued = 0 -- bytes in all queues

local function new_queue() return { first = 1, last = 0, bytes = 0 } end

local function drop_queue(watch)
  queued = queued - watch.queue.bytes
  watch.queue = new_queue()
end

-- A bag is an array in any order, where each item knows its place.
local function put(bag, item)
  item[bag] = #bag + 1
  bag[#bag + 1] = item
end

local function take(bag, item)
  local place, last = item[bag], bag[#bag]
  bag[place], last[bag] = last, place
  bag[#bag], item[bag] = nil, nil
end

local function put_under(bags, key, item)
  bags[key] = bags[key] or {}
  put(bags[key], item)
end

local function take_under(bags, key, item)
  take(bags[key], item)
  if #bags[key] == 0 then bags[key] = nil end
end

local function copy_bag(bag) return table.move(bag, 1, #bag, 1, {}) end

local function remove(watch)
  if watch.closed then return end
  watch.closed = true
  drop_queue(watch)
  take(all, watch)
  take_under(by_prefix, watch.prefix, watch)
  if watch.owner then take_under(by_owner, watch.owner, watch) end
  local length = #watch.prefix
  lengths[length] = lengths[length] > 1 and lengths[length] - 1 or nil
end

-- ---- telling them --------------------------------------------------------------------------------

-- From here on it takes a list to know what there is. index: of the last entry that is known.
local function lose(watch, index)
  if watch.lost then return end
  watch.gap_index = math.max(watch.gap_index, index)
  drop_queue(watch)
  watch.listed, watch.past, watch.earlier = nil, nil, nil
  watch.lost = true
  watch.ready:set()
end

local function lose_all(index)
  for _, watch in ipairs(core.undivided(copy_bag, all)) do core.undivided(lose, watch, index) end
end

-- Makes room in the shared budget. A watch within its fair share displaces the largest queue.
local function make_room(watch, bytes, index)
  while queued + bytes > QUEUES_BYTES_MAX and not watch.lost do
    local victim = watch
    if watch.queue.bytes + bytes <= QUEUES_BYTES_MAX // #all then
      for _, other in ipairs(all) do
        if other.queue.bytes > victim.queue.bytes then victim = other end
      end
    end
    lose(victim, index)
  end
end

-- change: { index, encoded }, shared between watches.
local function give(watch, change)
  if watch.closed or watch.failure or change.index < watch.from then return end
  local queue, bytes = watch.queue, #change.encoded
  if queue.last - queue.first >= watch.room then lose(watch, change.index) end
  make_room(watch, bytes, change.index)
  if watch.lost then return end
  queue[queue.last + 1] = change
  queue.last = queue.last + 1
  queue.bytes, queued = queue.bytes + bytes, queued + bytes
end

-- ---- the follower --------------------------------------------------------------------------------

local telling -- the entry whose changes are on their way into the queues

local function tell(change, watches, told)
  for _, watch in ipairs(watches) do
    core.advance()
    core.undivided(give, watch, change)
    told[#told + 1] = watch
  end
end

local function tell_all(batch)
  local told = {}
  repeat
    local index = batch:next()
    core.advance()
    if index ~= telling then
      telling = index
      for i = 1, #told do
        core.advance()
        told[i].ready:set()
        told[i] = nil
      end
    end
    local watches = index and batch:match(by_prefix, lengths)
    if watches then tell({ index = index, encoded = batch:encoded() }, watches, told) end
  until not index
end

local FOLLOWER_FAILED = core.error("canceled", "cannot follow changes: the script's watch task failed")

-- Fails all watches unless the follower ended normally. Allocates no objects, because the usual cause is
-- the memory limit. The next new watch starts another follower.
local function abandon(self)
  if follower ~= self then return end
  follower, telling = nil, nil
  for i = 1, #all do
    all[i].failure = FOLLOWER_FAILED
    all[i].ready:set()
  end
end

local Follower = { __close = function(self) core.undivided(abandon, self) end }

local function retire_if_idle()
  if #all == 0 then follower = nil end
  return not follower
end

local function follow(self)
  local _ <close> = self
  while not core.undivided(retire_if_idle) do
    local from = self.next_index
    local batch <close>, next_index, compacted = core.changes("", from, WAIT_MS)
    if batch then
      self.next_index = next_index -- watches added from now on start after this batch
      if compacted then lose_all(from - 1) end
      tell_all(batch)
    else -- the node is stopping, or has too much to do
      task.sleep(100)
    end
  end
end

local function start_follower()
  local self = setmetatable({ next_index = core.next_index() }, Follower)
  core.spawn_shared(follow, self)
  return self
end

local function add(watch, from)
  follower = follower or start_follower()
  watch.from = math.max(from or core.next_index(), follower.next_index)
  watch.past = from and from < watch.from and from or nil
  watch.gap_index = (watch.past or watch.from) - 1
  watch.owner = core.follow_end()
  put(all, watch)
  put_under(by_prefix, watch.prefix, watch)
  if watch.owner then put_under(by_owner, watch.owner, watch) end
  lengths[#watch.prefix] = (lengths[#watch.prefix] or 0) + 1
end

-- What a task watches goes with it. This task runs from when the script has begun to work: while another
-- generation of it still does, there is nothing to follow.
local keeper
local keeps = task.event()

local function keep()
  keeps:set()
  while true do
    local owner = core.next_end()
    while by_owner[owner] do
      core.advance()
      by_owner[owner][1]:close()
    end
  end
end

local function start_keeper()
  if not keeper or keeper:done() then keeper = core.spawn_shared(keep) end
end

-- ---- reading -------------------------------------------------------------------------------------

local PERMANENT = { denied = true, invalid = true, rejected = true, too_large = true }

-- Fails the watch if repeating the request cannot help.
local function note_error(watch, err)
  if PERMANENT[err.code] then watch.failure = err end
end

-- Returns the event for a queued change, or fails the watch and returns nil.
local function decode(watch, queued_change)
  local ok, change, err = pcall(core.decode_change, queued_change.encoded)
  if not ok or not change then
    watch.failure = err or core.error("too_large", "cannot decode a change: " .. tostring(change))
    return nil
  end
  local event = change.after or {}
  event.type = change.after and "set" or "delete"
  event.key, event.index, event.previous = change.key, change.index, change.before
  return event
end

-- The next page of all that there is; it is told before what has come meanwhile. False: try again.
function Watch:read_page()
  local pages = self.pages or {}
  local after = pages[1] and pages[#pages].upto
  local page, err = raft.query("kv", "list", { prefix = self.prefix, after = after, limit = 1000 },
    { read = "local" })
  if not page then note_error(self, err) end
  if not page or self.lost then return false end
  pages[#pages + 1] = { index = page.index, upto = page.next }
  self.room = self.room + #page.items -- a list of any length is no reason to begin anew
  self.pages, self.listed = pages, { items = page.items, first = 1, is_last = not page.next }
  return true
end

-- What changed before the follower came to it; it is told before what has come meanwhile. False: try again.
function Watch:read_past()
  local batch <close>, next_or_err, compacted = core.changes(self.prefix, self.past, 0)
  if not batch then note_error(self, next_or_err) end
  if not batch or self.lost then return false end
  if compacted then
    core.undivided(lose, self, self.past - 1)
    return false
  end
  local events = {}
  for index in batch.next, batch do
    if index >= self.from then break end
    events[#events + 1] = { index = index, encoded = batch:encoded() }
  end
  self.past = next_or_err < self.from and next_or_err or nil
  self.earlier = events[1] and { first = 1, events = events }
  return true
end

local function wants_page(watch)
  local listed = watch.listed
  return watch.must_list or listed and not listed.is_last and listed.first > #listed.items
end

-- Have at hand what is to be told before the queue. False: try again; nil: there was nothing to do.
function Watch:read_ahead()
  if wants_page(self) then
    local done = self:read_page()
    if done then self.must_list = false end
    return done
  elseif self.past and not self.earlier then
    return self:read_past()
  end
end

-- A list of several pages knows of later entries in its later pages.
function Watch:is_listed(event)
  local pages = self.pages
  if not pages then return false end
  if event.index > pages[#pages].index then
    self.pages = nil -- so are all that follow
    return false
  end
  for i = 1, #pages do
    if not pages[i].upto or event.key <= pages[i].upto then return event.index <= pages[i].index end
  end
end

-- Returns the next event of the listing, or the next encoded change and true, or nil.
local function pop(watch)
  local listed, earlier, queue = watch.listed, watch.earlier, watch.queue
  if earlier then
    local event = earlier.events[earlier.first]
    earlier.first = earlier.first + 1
    if not earlier.events[earlier.first] then watch.earlier = nil end
    return event, true
  elseif listed then
    local item = listed.items[listed.first]
    if not item then
      watch.listed = nil
      return { type = "synced", index = watch.pages[1].index }
    end
    listed.items[listed.first] = false
    listed.first = listed.first + 1
    return { type = "set", key = item.key, value = item.value, version = item.version, index = item.version }
  elseif queue.first <= queue.last and queue[queue.first].index ~= telling then
    local change = queue[queue.first]
    queue[queue.first] = nil
    queue.bytes, queued = queue.bytes - #change.encoded, queued - #change.encoded
    queue.first = queue.first + 1
    return change, true
  end
end

-- Waits for the next event. Returns nil if the watch is closed, and nil, err after ms or if it has failed.
function Watch:next(ms)
  local until_ms = core.until_ms(ms)
  core.advance()
  while not self.closed do
    self.ready:clear()
    if self.failure then
      self:close()
      break
    elseif self.lost then
      self.pages, self.listed, self.must_list, self.room = nil, nil, true, QUEUE_MAX
      self.lost = false
      return { type = "gap", index = self.gap_index }
    end
    local is_read = self:read_ahead()
    if is_read == false and not self.lost and not self.failure then -- a node that is still starting
      if until_ms and core.now_ms() >= until_ms then
        return nil, core.error("timeout", "the state of this node cannot be read yet")
      end
      task.sleep(100)
    elseif is_read == nil then
      local event, is_change = core.undivided(pop, self)
      if not event then
        if not self.ready:wait(until_ms and math.max(0, until_ms - core.now_ms())) and until_ms then
          return nil, core.error("timeout", "nothing changed in time")
        end
      elseif not is_change then
        return event
      else
        event = decode(self, event)
        if event and not self:is_listed(event) then return event end
      end
    end
  end
  return nil, self.failure or nil
end

-- The iterator raises a failure, which a for loop would otherwise mistake for the end of the watch.
function Watch:__call(ms)
  local event, err = self:next(ms)
  if event then return event end
  if self.failure then error(self.failure, 0) end
  return nil, err
end

function Watch:close()
  core.undivided(remove, self)
  self.ready:set()
end

Watch.__close = Watch.close

local function check(prefix, opts)
  if type(prefix) ~= "string" then error("a prefix is a string, got " .. type(prefix), 3) end
  names.check_options(opts, { initial = "boolean", from = true }, 3)
  local from = opts.from
  if from ~= nil and (math.type(from) ~= "integer" or from < 1) then
    error("from is a revision: an index of the log", 3)
  end
end

local function watch(prefix, opts)
  opts = opts or {}
  check(prefix, opts)
  core.ticket() -- raises where nothing can wait, even if it need not
  if core.asks_as_user() then -- the follower may see everything
    local seen <close>, err = core.changes(prefix, core.next_index(), 0)
    if not seen then return nil, err end
  end
  core.undivided(start_keeper)
  keeps:wait()
  core.advance()
  local self = setmetatable({
    prefix = prefix, queue = new_queue(), room = QUEUE_MAX, failure = false,
    ready = task.event(), must_list = opts.initial and true or false,
  }, Watch)
  core.undivided(add, self, opts.from)
  return self, nil, nil, self
end

return watch
