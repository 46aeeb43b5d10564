-- Interprets the Retry-After header of a response, which is a number of seconds or a date.
local core = require "moonkeeper.core"

local RETRY_AFTER_MAX_S = 1 << 31
local EPOCH_YEAR = 1970
local MONTHS = {
  Jan = 1,
  Feb = 2,
  Mar = 3,
  Apr = 4,
  May = 5,
  Jun = 6,
  Jul = 7,
  Aug = 8,
  Sep = 9,
  Oct = 10,
  Nov = 11,
  Dec = 12,
}

-- Parses the three HTTP date formats (RFC 9110, 5.6.7) into Unix milliseconds, or returns nil.
local function parse_date(text)
  -- "Fri, 01 Mar 2024 12:00:00 GMT" or "Friday, 01-Mar-24 12:00:00 GMT"
  local day, month_name, year, hour, minute, second =
    text:match "^%a+, (%d+)[ -](%a+)[ -](%d+) (%d+):(%d+):(%d+) GMT$"
  if not day then
    -- "Fri Mar  1 12:00:00 2024"
    month_name, day, hour, minute, second, year =
      text:match "^%a+ (%a+) +(%d+) (%d+):(%d+):(%d+) (%d+)$"
  end
  local month = MONTHS[month_name]
  if not month or #year > 4 or #day > 2 then
    return nil
  end
  year = math.tointeger(year)
  if year < 100 then -- Two digits stand for a year from 1970 through 2069.
    year = year + 1900
    if year < EPOCH_YEAR then
      year = year + 100
    end
  end
  local days = core.civil_days(year, month, day)
  local seconds = ((days * 24 + hour) * 60 + minute) * 60 + second
  return math.tointeger(seconds * 1000)
end

-- Returns the delay in ms, or nil if the header is missing or malformed. A date is measured against
-- the server's clock. `headers` has lowercase names.
local function parse_retry_after(headers)
  local value = headers["retry-after"]
  if not value then
    return nil
  end
  if value:find "^%d+$" then
    return math.tointeger(math.min(tonumber(value), RETRY_AFTER_MAX_S)) * 1000
  end
  local at_ms = parse_date(value)
  if not at_ms then
    return nil
  end
  local server_now_ms = parse_date(headers.date or "") or core.wall_ms()
  return math.max(0, at_ms - server_now_ms)
end

return parse_retry_after
