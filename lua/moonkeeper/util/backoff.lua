-- Exponential backoff: the delay doubles after each consecutive failure, up to a maximum.
local backoff = {}

--- Returns the delay that follows the given number of consecutive failures. All arguments are
--- integers.
--- With first_ms = 100 and max_ms = 500, the failures 1 to 4 yield 100, 200, 400 and 500.
function backoff.delay_ms(first_ms, max_ms, failures)
  local doublings = math.max(0, failures - 1)
  -- Shifting the maximum instead of the first delay keeps the comparison from overflowing.
  if first_ms > max_ms >> doublings then
    return max_ms
  end
  return first_ms << doublings
end

return backoff
