-- mk.kv.watch: what changes under a prefix, in order and without holes.
--
-- All watches of a script have one follower, a task that asks the node for whatever has changed and tells
-- those watches whose prefix the changed key begins with: the others cost nothing. What there is to begin
-- with is read from this node's own state, and what had changed before the follower came from the changes
-- that the node keeps. An entry that the list already knew of is not told again. When changes are forgotten
-- (a snapshot came, the reader is far behind), the watch says so with a "gap" and begins anew with a list.
-- What one entry has changed is there at once: whoever has the first of it need not wait for the rest.
--
-- A task can lose the processor anywhere in here. What several of them change is changed by core.undivided().
local core = require "moonkeeper.core"
local names = require "moonkeeper.names"
local raft = require "moonkeeper.raft"
local task = require "moonkeeper.task"

local QUEUE_MAX = 4096
local QUEUES_BYTES_MAX = 16 << 20 -- of values that wait, in all queues
local WAIT_MS = 60000

local Watch = {}
Watch.__index = Watch
Watch.__name = "watch"

-- ---- all watches ---------------------------------------------------------------------------------

local all = {}
local by_prefix, by_owner = {}, {}
local lengths = {} -- of their prefixes: how many have this one
local follower -- nil while there is no watch

local queued = 0 -- bytes of values

local function new_queue() return { first = 1, last = 0, sizes = {}, bytes = 0 } end

local function drop_queue(watch)
  queued = queued - watch.queue.bytes
  watch.queue = new_queue()
end

-- About what a value takes.
local function weight(value)
  if type(value) == "string" then return #value end
  if type(value) ~= "table" then return 16 end
  local sum = 64
  for key, field in next, value do sum = sum + weight(key) + weight(field) end
  return sum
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

local function give(watch, event)
  if watch.lost or event.index < watch.from then return end
  local queue, bytes = watch.queue, weight(event.value) + weight(event.previous)
  if queue.last - queue.first >= watch.room or queued + bytes > QUEUES_BYTES_MAX then
    lose(watch, event.index)
    return
  end
  queue[queue.last + 1] = event
  queue.last = queue.last + 1
  queue.sizes[queue.last] = bytes
  queue.bytes, queued = queue.bytes + bytes, queued + bytes
end

local function matching(key)
  local found = {}
  for length in pairs(lengths) do
    local watches = length <= #key and by_prefix[key:sub(1, length)]
    if watches then table.move(watches, 1, #watches, #found + 1, found) end
  end
  return found
end

-- Each may do with its event what it likes.
local function copy(value)
  if type(value) ~= "table" then return value end
  local same = {}
  for key, field in next, value do same[key] = copy(field) end
  return setmetatable(same, getmetatable(value))
end

-- A change as the node tells it.
local function event_of(change)
  local event, previous = change.after or {}, change.before
  event.type = change.after and "set" or "delete"
  event.key, event.index, event.previous = change.key, change.index, previous
  return event
end

-- ---- the follower --------------------------------------------------------------------------------

local telling -- the entry whose changes are on their way into the queues

local function tell(change, told)
  local event = event_of(change)
  for i, watch in ipairs(core.undivided(matching, event.key)) do
    core.advance()
    core.undivided(give, watch, i == 1 and event or copy(event))
    told[#told + 1] = watch
  end
end

local function tell_all(changes)
  local told = {}
  for i, change in ipairs(changes) do
    telling = change.index
    tell(change, told)
    if not changes[i + 1] or changes[i + 1].index ~= telling then
      telling = nil
      for _, watch in ipairs(told) do watch.ready:set() end
      told = {}
    end
  end
end

-- Who begins to watch from here on is told what comes after this answer.
local function take_answer(self, answer)
  local known = self.next_index - 1
  self.next_index = answer.next or answer.compacted
  if answer.compacted then lose_all(known) end
end

local function follow(self)
  while #all > 0 do
    local answer = core.request("changes", "", self.next_index, WAIT_MS)
    if answer then
      take_answer(self, answer)
      tell_all(answer.changes or {})
    else -- the node is stopping, or has too much to do
      task.sleep(100)
    end
  end
  follower = nil
end

local function add(watch, from)
  local is_first = not follower
  follower = follower or { next_index = core.next_index() }
  watch.from = math.max(from or core.next_index(), follower.next_index)
  watch.past = from and from < watch.from and from or nil
  watch.gap_index = (watch.past or watch.from) - 1
  watch.owner = core.follow_end()
  put(all, watch)
  put_under(by_prefix, watch.prefix, watch)
  if watch.owner then put_under(by_owner, watch.owner, watch) end
  lengths[#watch.prefix] = (lengths[#watch.prefix] or 0) + 1
  if is_first then core.spawn_shared(follow, follower) end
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

-- ---- reading -------------------------------------------------------------------------------------

-- The next page of all that there is; it is told before what has come meanwhile. False: try again.
function Watch:read_page()
  local pages = self.pages or {}
  local after = pages[1] and pages[#pages].upto
  local page = raft.query("kv", "list", { prefix = self.prefix, after = after, limit = 1000 },
    { read = "local" })
  if not page or self.lost then return false end
  pages[#pages + 1] = { index = page.index, upto = page.next }
  self.room = self.room + #page.items -- a list of any length is no reason to begin anew
  self.pages, self.listed = pages, { items = page.items, first = 1, is_last = not page.next }
  return true
end

-- What changed before the follower came to it; it is told before what has come meanwhile. False: try again.
function Watch:read_past()
  local answer = core.request("changes", self.prefix, self.past, 0)
  if not answer or self.lost then return false end
  if answer.compacted then
    core.undivided(lose, self, self.past - 1)
    return false
  end
  local events = {}
  for i, change in ipairs(answer.changes) do
    if change.index >= self.from then break end
    events[i] = event_of(change)
  end
  self.past = answer.next < self.from and answer.next or nil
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

-- What waits first, or nil; and whether the list may have known of it.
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
    local event, bytes = queue[queue.first], queue.sizes[queue.first]
    queue[queue.first], queue.sizes[queue.first] = nil, nil
    queue.bytes, queued = queue.bytes - bytes, queued - bytes
    queue.first = queue.first + 1
    return event, true
  end
end

-- The next event; waits for it. With ms: nil and a timeout when there was none for so long.
function Watch:next(ms)
  local until_ms = core.until_ms(ms)
  core.advance()
  while not self.closed do
    self.ready:clear()
    if self.lost then
      self.pages, self.listed, self.must_list, self.room = nil, nil, true, QUEUE_MAX
      self.lost = false
      return { type = "gap", index = self.gap_index }
    end
    local is_read = self:read_ahead()
    if is_read == false and not self.lost then -- a node that is still starting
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
      elseif not is_change or not self:is_listed(event) then
        return event
      end
    end
  end
end

Watch.__call = Watch.next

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
    local seen, err = core.request("changes", prefix, core.next_index(), 0)
    if not seen then return nil, err end
  end
  keeper = keeper or core.spawn_shared(keep)
  keeps:wait()
  core.advance()
  local self = setmetatable({
    prefix = prefix, queue = new_queue(), room = QUEUE_MAX,
    ready = task.event(), must_list = opts.initial and true or false,
  }, Watch)
  core.undivided(add, self, opts.from)
  return self, nil, nil, self
end

return watch
