-- mk.history: lets an app add events to the cluster's event history. See apps/history/store.lua.
local core = require "moonkeeper.core"
local names = require "moonkeeper.util.names"
local submit = require "moonkeeper.api.history.submit"
local summarize = require "moonkeeper.util.summarize"

local KIND_BYTES_MAX = 32
local SUBJECT_BYTES_MAX = 255
-- submit() queues an event for the *recorder*, the part of the app manager that writes the history.
-- All apps share that queue, so a single app must not be able to fill it.
local EVENTS_PER_SECOND_MAX = 200
local WINDOW_MS = 1000

local history = {}

local option_types = { subject = "string", severity = { "info", "warning", "error" } }

local window_end_ms = math.mininteger
local window_count = 0 -- events in the window, including the dropped ones

-- Counts an event, and returns false if it exceeds this app's rate limit. The first such event in a
-- window adds a warning to the history.
local function admit()
  local now_ms = core.now_ms()
  if now_ms >= window_end_ms then
    window_end_ms = now_ms + WINDOW_MS
    window_count = 0
  end
  window_count = window_count + 1
  if window_count == EVENTS_PER_SECOND_MAX + 1 then
    local message = ("%s recorded more than %d events per second"):format(
      core.info().app,
      EVENTS_PER_SECOND_MAX
    )
    submit { source = "script", kind = "events_dropped", severity = "warning", message = message }
  end
  return window_count <= EVENTS_PER_SECOND_MAX
end

function history.record(kind, message, opts)
  opts = opts or {}
  if type(kind) ~= "string" or #kind > KIND_BYTES_MAX or not kind:find "^%l[%l%d_]*$" then
    error(("kind must be a snake_case name of at most %d bytes"):format(KIND_BYTES_MAX), 2)
  end
  if type(message) ~= "string" then
    error("record(kind, message, opts): message must be a string", 2)
  end
  names.check_options(opts, option_types, 2)
  if opts.subject and #opts.subject > SUBJECT_BYTES_MAX then
    error(("subject must be at most %d bytes long"):format(SUBJECT_BYTES_MAX), 2)
  end
  if not core.call_atomic(admit) then
    return
  end
  submit {
    source = "script",
    kind = kind,
    message = summarize(message),
    subject = opts.subject,
    severity = opts.severity,
  }
end

return history
