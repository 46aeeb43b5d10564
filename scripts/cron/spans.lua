-- Sorted lists of disjoint intervals (from_ms, to_ms]. When a list exceeds its size limit,
-- neighboring intervals are merged instead of discarded, so the list still includes every point in
-- time that it included before.
local SPANS_MAX = 50

local spans = {}

function spans.has(list, ms)
  for _, span in ipairs(list) do
    if ms > span.from_ms and ms <= span.to_ms then
      return true
    end
  end
  return false
end

-- Merges the two intervals with the smallest gap.
local function merge_closest(list)
  local closest
  local min_gap_ms = math.huge
  for i = 1, #list - 1 do
    local gap_ms = list[i + 1].from_ms - list[i].to_ms
    if gap_ms < min_gap_ms then
      closest = i
      min_gap_ms = gap_ms
    end
  end
  list[closest].to_ms = table.remove(list, closest + 1).to_ms
end

-- Adds an interval, and merges it with those that it overlaps or touches.
function spans.add(list, from_ms, to_ms)
  local at = 1
  while list[at] and list[at].to_ms < from_ms do
    at = at + 1
  end
  while list[at] and list[at].from_ms <= to_ms do
    local other = table.remove(list, at)
    from_ms = math.min(from_ms, other.from_ms)
    to_ms = math.max(to_ms, other.to_ms)
  end
  table.insert(list, at, { from_ms = from_ms, to_ms = to_ms })
  if #list > SPANS_MAX then
    merge_closest(list)
  end
end

return spans
