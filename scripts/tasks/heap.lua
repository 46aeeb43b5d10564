-- A binary min-heap. Keys are all strings or all numbers, and each key can have a value. Both are stored in
-- plain arrays, so that an entry without a value occupies a single array slot.
local Heap = {}
Heap.__index = Heap

function Heap.new() return setmetatable({ keys = {}, values = {}, count = 0 }, Heap) end

-- Returns the smallest key, or nil if the heap is empty.
function Heap:peek() return self.keys[1] end

function Heap:push(key, value)
  local keys, values, at = self.keys, self.values, self.count + 1
  self.count = at
  while at > 1 and key < keys[at // 2] do
    local parent = at // 2
    keys[at], values[at] = keys[parent], values[parent]
    at = parent
  end
  keys[at], values[at] = key, value
end

-- Removes the smallest key and returns it with its value. The heap must not be empty.
function Heap:pop()
  local keys, values, count = self.keys, self.values, self.count - 1
  local first_key, first_value = keys[1], values[1]
  local key, value = keys[count + 1], values[count + 1]
  local at, child = 1, 2
  while child <= count do
    if child < count and keys[child + 1] < keys[child] then child = child + 1 end
    if key <= keys[child] then break end
    keys[at], values[at] = keys[child], values[child]
    at, child = child, 2 * child
  end
  keys[at], values[at] = key, value
  keys[count + 1], values[count + 1], self.count = nil, nil, count
  return first_key, first_value
end

return Heap
