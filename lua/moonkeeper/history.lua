-- mk.history: lets an application add events to the cluster's event history. See history/README.md.
local names = require "moonkeeper.names"

local KIND_BYTES_MAX, SUBJECT_BYTES_MAX = 32, 255

local history = {}

local option_types = { subject = "string", severity = { "info", "warning", "error" } }

function history.record(kind, message, opts)
  opts = opts or {}
  if type(kind) ~= "string" or #kind > KIND_BYTES_MAX or not kind:find "^%l[%l%d_]*$" then
    error(("kind must be a snake_case name of at most %d bytes"):format(KIND_BYTES_MAX), 2)
  end
  if type(message) ~= "string" then error("record(kind, message, opts): message must be a string", 2) end
  names.check_options(opts, option_types, 2)
  if opts.subject and #opts.subject > SUBJECT_BYTES_MAX then
    error(("subject must be at most %d bytes long"):format(SUBJECT_BYTES_MAX), 2)
  end
  require "moonkeeper.history.submit" {
    source = "script", kind = kind, message = message, subject = opts.subject, severity = opts.severity,
  }
end

return history
