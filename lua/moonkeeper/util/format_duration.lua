-- Formats a duration for people, as in "1.5 ms", "250 ms", "2 s", "1 m 30 s" or "3 d 04 h".

local SECOND_MS = 1000
local MINUTE_MS = 60 * SECOND_MS
local HOUR_MS = 60 * MINUTE_MS
local DAY_MS = 24 * HOUR_MS

--- Rounds toward zero, so that no unit shows a value that belongs to the next one.
---@param ms number
---@return string
local function format_duration(ms)
  if ms < 0 then
    return "-" .. format_duration(-ms)
  elseif ms < 10 then
    return ("%g ms"):format(math.floor(ms * 10) / 10)
  elseif ms < SECOND_MS then
    return ("%d ms"):format(math.floor(ms))
  elseif ms < MINUTE_MS then
    return ("%g s"):format(ms // 100 / 10)
  elseif ms < HOUR_MS then
    return ("%d m %02d s"):format(ms // MINUTE_MS, ms % MINUTE_MS // SECOND_MS)
  elseif ms < DAY_MS then
    return ("%d h %02d m"):format(ms // HOUR_MS, ms % HOUR_MS // MINUTE_MS)
  end
  return ("%.0f d %02.0f h"):format(ms // DAY_MS, ms % DAY_MS // HOUR_MS)
end

return format_duration
