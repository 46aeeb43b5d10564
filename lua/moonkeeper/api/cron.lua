-- mk.cron: cron expressions. See lua/reference/tasks.md for the syntax and daylight saving time
-- rules.
local core = require "moonkeeper.core"
local names = require "moonkeeper.util.names"

local cron = {}

local option_types = { tz = "string" }

-- Returns a schedule, or nil and an error that identifies the invalid field. The time zone defaults
-- to UTC so that all nodes compute the same times.
function cron.parse(spec, opts)
  names.check_options(opts, option_types, 2)
  return core.schedule(spec, opts and opts.tz or "UTC")
end

return cron
