-- The index of a job's run records, which decides when a record is deleted. It has only IDs and sizes,
-- because the records of all jobs would not fit in the Lua heap.
--
-- The jobs share one budget of bytes. While the budget is exceeded, the jobs that use more than an equal
-- share of it lose their oldest records.
local mk = require "moonkeeper"

local ENTRY_BYTES = 128 -- overhead of a key in the state quota
local QUEUED_BYTES = 256 -- approximate size of the record of a queued run

local History = {}
History.__index = History

local history = {}

-- `users` is the number of jobs that have records, and `queued` is their total number of queued runs.
function history.budget(limit_bytes)
  return { limit_bytes = limit_bytes, used_bytes = 0, users = 0, queued = 0 }
end

-- `ids` is ordered from oldest to newest, and `sizes` is indexed by ID.
function history.new(budget)
  return setmetatable({ budget = budget, ids = {}, sizes = {}, bytes = 0, queued = 0 }, History)
end

local function resize(self, id, bytes)
  local budget, change = self.budget, (bytes or 0) - (self.sizes[id] or 0)
  if self.bytes == 0 then budget.users = budget.users + 1 end
  self.sizes[id], self.bytes, budget.used_bytes = bytes, self.bytes + change, budget.used_bytes + change
  if self.bytes == 0 then budget.users = budget.users - 1 end
end

local function share_bytes(budget) return budget.limit_bytes // math.max(1, budget.users) end

function History:has(id) return self.sizes[id] ~= nil end

function History:newest() return self.ids[#self.ids] end

-- Adds a record or updates its size.
function History:put(record)
  if not self:has(record.id) then self.ids[#self.ids + 1] = record.id end
  resize(self, record.id, #record.key + #mk.msgpack.encode(record.value) + ENTRY_BYTES)
end

function History:remove(id)
  for i, other in ipairs(self.ids) do
    if other == id then return resize(self, table.remove(self.ids, i), nil) end
  end
end

function History:clear()
  while self.ids[1] do resize(self, table.remove(self.ids), nil) end
end

function History:set_queued(count)
  self.budget.queued, self.queued = self.budget.queued + count - self.queued, count
end

-- Returns how many runs the job may queue. Their records cannot be deleted, so they too must fit the budget.
-- One half of it goes to whichever jobs need it, and the other half is reserved in equal shares.
function History:queued_max(count_max)
  local budget = self.budget
  local common = budget.limit_bytes // 2 // QUEUED_BYTES - (budget.queued - self.queued)
  return math.min(count_max, math.max(1, common, share_bytes(budget) // 2 // QUEUED_BYTES))
end

function History:is_over_budget()
  return self.budget.used_bytes > self.budget.limit_bytes and self.bytes > share_bytes(self.budget)
end

-- Removes up to batch_max of the oldest finished records that exceed count_max or the budget, and returns
-- their IDs. `open` lists the unfinished records. The budget never takes the last finished record.
function History:trim(count_max, open, batch_max)
  local is_open, removed, i = {}, {}, 1
  for _, record in ipairs(open) do is_open[record.id] = true end
  while self.ids[i] and #removed < batch_max do
    local is_excess = #self.ids > count_max or self:is_over_budget() and #self.ids > #open + 1
    if not is_excess then break end
    if is_open[self.ids[i]] then
      i = i + 1
    else
      removed[#removed + 1] = table.remove(self.ids, i)
      resize(self, removed[#removed], nil)
    end
  end
  return removed
end

return history
