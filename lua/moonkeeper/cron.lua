-- mk.cron: cron expressions. See lua/reference/tasks.md for the syntax and daylight saving time rules.
local core = require "moonkeeper.core"
local names = require "moonkeeper.names"

local cron = {}

local option_types = { tz = "string" }

-- Returns a schedule, or nil and an error that identifies the invalid field. The time zone defaults
-- to UTC so that all nodes compute the same times.
function cron.parse(spec, opts)
  names.check_options(opts, option_types, 2)
  return core.schedule(spec, opts and opts.tz or "UTC")
end

-- Returns the next scheduled time after after_ms (default: now), in Unix milliseconds.
function cron.next(spec, after_ms, opts)
  names.check_options(opts, option_types, 2)
  local schedule, err = cron.parse(spec, opts)
  if not schedule then return nil, err end
  return schedule:next(after_ms)
end

return cron
