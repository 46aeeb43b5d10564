-- Creates the history records of operators' actions, from the changes of the control records and
-- from the requests that this node audits. journal.lua describes the fields of a record.
local controls = require "moonkeeper.api.cluster.controls"
local core = require "moonkeeper.core"
local store = require "moonkeeper.apps.history.store"

local operators = {}

-- ---- control records ----------------------------------------------------------------------------

local active_versions = {} -- versions of the control records that are in effect, by name

-- Every node sees the same control records, so the ID is derived from the version of the key.
local function record_control_change(name, control, version)
  local user = tostring(control.user)
  local action = control.action or ("changed " .. controls.PREFIX .. name)
  -- The client supplies the action, whose control characters could erase the name on a terminal.
  local message = ("%s %s"):format(user, action):gsub("%c", "?")
  store.record {
    id = "control/" .. version,
    source = "operator",
    kind = "operator_command",
    time_ms = control.at_ms,
    user = user,
    subject = name,
    message = message,
  }
end

local function record_control_deletion(name, deleted_version)
  store.record {
    id = "control_deleted/" .. deleted_version,
    source = "operator",
    kind = "operator_command",
    subject = name,
    message = controls.PREFIX .. name .. " was deleted",
  }
end

-- Receives each control record and its changes. A deleted one has neither a value nor a version.
function operators.on_control(name, value, version)
  if not name then
    return -- This call marks the end of the initial listing.
  end
  -- `omitted` names a field that was dropped because of its type.
  local control, omitted = controls.read(type(value) == "table" and value or {})
  if omitted then
    core.log(
      "warn",
      "ignoring a control record's field of the wrong type",
      { name = name, field = omitted }
    )
  end
  -- A record that names its action or its user describes an operator's command. A deletion names
  -- neither, and is worth recording only if the record was in effect, that is, if it had a `state`.
  local previous_version = active_versions[name]
  active_versions[name] = control.state and version or nil
  if control.action or control.user then
    record_control_change(name, control, version)
  elseif previous_version and not version then
    record_control_deletion(name, previous_version)
  end
end

-- ---- audited requests ---------------------------------------------------------------------------

local PAGED_METHODS =
  { ["mk.jobs purge"] = true, ["mk.jobs retry"] = true, ["mk.jobs cancel"] = true }
local PAGE_MS = 2000 -- An identical request within this time counts as the next page.

local request_count = 0 -- number of audited requests
local last_request = {} -- { message, at_ms }

-- A command for many tasks sends the same request for each page. Only the first is recorded here,
-- but the server log lists all of them.
local function is_next_page(ev, message, previous)
  return PAGED_METHODS[ev.method]
    and message == previous.message
    and core.now_ms() - previous.at_ms < PAGE_MS
end

-- Returns the kind and the message of the record for an audited request. Its `action` describes the
-- request in words. That field and `subject` are empty strings if the request has none.
local function describe_request(ev)
  local message = ("%s requested %s"):format(ev.user, ev.method)
  if ev.subject ~= "" then
    message = message .. " " .. ev.subject
  end
  local kind = "admin_request"
  if ev.action ~= "" then
    message = ev.user .. " " .. ev.action
    if ev.method == "mk.jobs submit" then
      kind = "run_requested"
    elseif ev.method:find "^mk%.jobs " then
      kind = "operator_command"
    end
  end
  if not ev.is_certain then
    message = message .. " (outcome unknown)"
  end
  return kind, message
end

-- Each request has its own ID, because merging repetitions would lose their users and times.
function operators.on_audit(ev)
  request_count = request_count + 1
  local kind, message = describe_request(ev)
  local previous = last_request
  last_request = { message = message, at_ms = core.now_ms() }
  if is_next_page(ev, message, previous) then
    return
  end
  store.record {
    id = ("request/%s/%06d"):format(store.INCARNATION, request_count),
    source = "audit",
    kind = kind,
    time_ms = ev.time_ms,
    user = ev.user,
    subject = ev.subject,
    message = message,
  }
end

return operators
