-- The queued tasks, grouped into classes of tasks with the same requirements. The controller decides per
-- class instead of per task, so tasks that cannot run cost nothing and delay no other class.
--
-- Every node counts the tasks of each class. Only the leader also has an index, which holds their IDs but
-- not their records. Entries are not removed from the index when a task changes, so an entry is only a hint:
-- the controller reads the record before it acts. It takes entries only from the open classes, and keeps a
-- class closed while no node is eligible for it.
local mk = require "moonkeeper"
local Heap = require "tasks.heap"
local kinds = require "tasks.kinds"
local plan = require "tasks.plan"

local OBSOLETE_MAX = 10000 -- obsolete entries that are tolerated in addition to one per queued task

-- The class of the canceled and invalid tasks, which only wait for their final state.
local REJECTED = ""

---@class Class
---@field key string
---@field requirements table? See kinds.requirements. Absent in the class of rejected tasks.
---@field count integer Exact number of tasks.
---@field is_valid boolean? Set by the controller once it has accepted the kind and the label.
---@field error string? Why the controller has not accepted them.
---@field ready table? Heap of IDs, which sort in order of submission.
---@field delayed table? Heap of IDs by the cluster time at which they become ready.

local Queue = {}
Queue.__index = Queue

function Queue.new(settings, has_index)
  return setmetatable({ settings = settings, has_index = has_index,
    classes = {}, open = {}, -- by key
    unexamined = {}, -- list of the classes that may have to be opened or closed
  }, Queue)
end

-- Returns the key of a queued task's class.
local function key_of(task)
  if plan.is_rejected(task) then return REJECTED end
  local value = task.value
  return mk.msgpack.encode { value.kind or false, value.label or false, value.labels or false,
    value.nodes or false }
end

function Queue.is_in_class(task, class) return key_of(task) == class.key end

local function index(class, id, not_before_ms)
  if not_before_ms and class.requirements then
    class.delayed:push(not_before_ms, id)
  else
    class.ready:push(id)
  end
end

-- Adds a task that has become queued, or the new version of a queued task after remove().
function Queue:add(task)
  local key = key_of(task)
  local class = self.classes[key]
  if not class then
    class = { key = key, count = 0 }
    if key ~= REJECTED then class.requirements = kinds.requirements(self.settings, task.value) end
    if self.has_index then
      class.ready, class.delayed = Heap.new(), Heap.new()
      self.unexamined[#self.unexamined + 1] = class
    end
    self.classes[key] = class
  end
  class.count = class.count + 1
  if self.has_index then index(class, task.id, task.value.not_before_ms) end
end

-- Removes the version of a task that was added.
function Queue:remove(task)
  local class = self.classes[key_of(task)]
  class.count = class.count - 1
  if class.count == 0 then self.classes[class.key], self.open[class.key] = nil, nil end
end

-- Returns a list of the classes, which remains valid if the caller yields.
function Queue:list_classes()
  local list = {}
  for _, class in pairs(self.classes) do list[#list + 1] = class end
  return list
end

-- ---- index ---------------------------------------------------------------------------------------

function Queue:drop_index()
  self.has_index, self.open, self.unexamined = false, {}, {}
  for _, class in pairs(self.classes) do class.ready, class.delayed = nil, nil end
end

-- Returns true if the index should be rebuilt. Obsolete entries accumulate in a class that cannot run while
-- clients cancel or delete its tasks.
function Queue:is_index_bloated()
  local excess = 0
  for _, class in pairs(self.classes) do
    excess = excess + class.ready.count + class.delayed.count - 2 * class.count
  end
  return excess > OBSOLETE_MAX
end

-- Must be called when the nodes have changed.
function Queue:reexamine() self.unexamined = self:list_classes() end

-- Opens or closes up to `limit` classes according to should_open(class). Returns true if more remain.
function Queue:examine(limit, should_open)
  for _ = 1, math.min(limit, #self.unexamined) do
    local class = table.remove(self.unexamined)
    if class.count > 0 then self.open[class.key] = should_open(class) and class or nil end
  end
  return #self.unexamined > 0
end

-- Makes up to `limit` tasks of a class ready whose delay has passed.
local function release(class, now_ms, limit)
  for _ = 1, limit do
    if class.delayed.count == 0 or class.delayed:peek() > now_ms then return end
    local _, id = class.delayed:pop()
    class.ready:push(id)
  end
end

--- Removes up to `limit` ready entries from the index, oldest first, and returns them with `id` and `class`.
---@param now_ms integer Cluster time.
---@param admit fun(class: Class): table? Returns a new entry, or nil if no more tasks of the class can start.
function Queue:take(limit, now_ms, admit)
  local heads, entries, is_taken = Heap.new(), {}, {}
  for _, class in pairs(self.open) do
    release(class, now_ms, limit)
    if class.ready.count > 0 then heads:push(class.ready:peek(), class) end
  end
  while heads.count > 0 and #entries < limit do
    local id, class = heads:pop()
    -- A task can have an entry for each of its versions, and a batch can change it only once.
    local is_duplicate = is_taken[id]
    local entry = not is_duplicate and admit(class)
    if entry then
      entry.id, entry.class, is_taken[id] = id, class, true
      entries[#entries + 1] = entry
    end
    if entry or is_duplicate then
      class.ready:pop()
      if class.ready.count > 0 then heads:push(class.ready:peek(), class) end
    end
  end
  return entries
end

-- Returns a task that was taken, but is still queued, to the index. It becomes ready at the given cluster
-- time, or at once.
function Queue:put_back(task, not_before_ms)
  local class = self.classes[key_of(task)]
  if not class then return end -- The view has yet to see this version, or has already seen a later one.
  if not_before_ms then class.delayed:push(not_before_ms, task.id) else class.ready:push(task.id) end
end

-- Returns the cluster time at which the next task of an open class becomes ready, or math.maxinteger.
function Queue:next_release_ms()
  local soonest_ms = math.maxinteger
  for _, class in pairs(self.open) do
    soonest_ms = math.min(soonest_ms, class.delayed:peek() or soonest_ms)
  end
  return soonest_ms
end

return Queue
