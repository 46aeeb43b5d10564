-- The warnings about unknown fields of plain tables: events, batches, settings, the results of API
-- functions, and the responses of routes. Such a field is nil, or causes an error only when the
-- route is requested.
--
-- The result of mk.config.declare is a lint.Record with the field `schema`, which is the call's
-- argument.
local core = require "moonkeeper.core"
local names = require "moonkeeper.util.names"
local operators = require "moonkeeper.runtime.lint.operators"
local signatures = require "moonkeeper.runtime.lint.signatures"

local find_key = operators.find_key

local UNKNOWN_FIELD = "%s has no field '%s'; its fields are %s"
local UNDECLARED_SETTING = "the setting '%s' is not declared, so it is always nil; %s"
local UNKNOWN_RESPONSE_FIELD = "a route's response has no field '%s', so the request fails; %s"
local BODY_AND_JSON =
  "a route's response has both body and json, so the request fails; return only one"
local LIST_AS_RECORD = "this function receives a list of %s, which has no field '%s'; "
  .. "loop over the list with ipairs, or every batch is acknowledged unseen"

---@class records.File The state of the check of one file.
---@field assigned_fields table<string, true> The names of the fields that the file assigns in any table.
---@field warn fun(at: integer, message: string)
---@field checked_handlers table<lint.Function, true> The functions whose responses have been checked.

local records = {}

--- Returns a lint.Record for the result of a call if its fields are known, or nil. Also stores it
--- in the call's field `record`.
---@param call lint.Call
function records.describe_result(call, signature)
  if signature.result_fields then
    call.record = { uses = 0, reads = {} }
  elseif call.path == "mk.config.declare" then
    call.record = { uses = 0, reads = {}, schema = call.arguments[1] }
  end
  return call.record
end

--- Returns the default of a setting if that is a number, or nil.
function records.find_default(value, name)
  local default = find_key(find_key(value.schema, name), "default")
  if default and default.number then
    return default
  end
end

local function suggest(name, known)
  return names.suggest(names.nearest(name, known), known)
end

-- Returns the reads of fields that are not in `known`. The script may add a field itself, directly
-- or in a function that receives the record.
local function list_unknown_reads(record, known, assigned_fields)
  core.reset_budget()
  -- A mention that is not a field access may pass the record to a function. A nested table, whose
  -- record has a `name`, gets a new record for each access, so its other mentions are unknown.
  local is_passed_on = record.name or record.uses > #record.reads
  local is_added = {}
  for _, read in ipairs(record.reads) do
    if read.is_assignment or (is_passed_on and assigned_fields[read.name]) then
      is_added[read.name] = true
    end
  end
  local unknown = {}
  for _, read in ipairs(record.reads) do
    if not is_added[read.name] and not names.is_one_of(read.name, known) then
      table.insert(unknown, read)
    end
  end
  return unknown
end

local function check_reads(file, record, title, known)
  for _, read in ipairs(list_unknown_reads(record, known, file.assigned_fields)) do
    local message = UNKNOWN_FIELD:format(title, read.name, table.concat(known, ", "))
    if read.name == "is_leader" then
      message = message .. "; for work on the leader, use mk.while_leader"
    end
    file.warn(read.at, message)
  end
end

-- Events ------------------------------------------------------------------------------------------

local EVENT_FIELDS = signatures["mk.on"].event_fields

-- Returns the built-in events for which each function is registered.
local function list_events_by_hook(calls)
  local by_hook = {}
  for _, call in ipairs(calls) do
    local event, hook = call.arguments[1], call.arguments[2]
    if call.path == "mk.on" and hook and hook.parameter and EVENT_FIELDS[event.string] then
      by_hook[hook] = by_hook[hook] or {}
      table.insert(by_hook[hook], event.string)
    end
  end
  return by_hook
end

-- Checks the fields that a hook reads from its event. A field of any of its events is accepted.
local function check_hook(file, hook, events)
  if hook.uses > #events then
    return -- Any other use of the function could pass it another table.
  end
  local is_known = {}
  for _, event in ipairs(events) do
    for _, name in ipairs(EVENT_FIELDS[event]) do
      is_known[name] = true
    end
  end
  local title = "the event " .. table.concat(events, " or ")
  check_reads(file, hook.parameter, title, names.sorted_keys(is_known))
end

-- Batches -----------------------------------------------------------------------------------------

-- Returns the function to which a call has lists delivered, and a word for their elements, or nil.
local function find_batch_handler(call)
  local arguments = call.arguments
  if call.path == "mk.kv.subscribe" then
    return arguments[3], "changes"
  end
  local is_commit_hook = call.path == "mk.on" and arguments[1] and arguments[1].string == "commit"
  local batch = is_commit_hook and find_key(arguments[3], "batch")
  if batch and not batch.is_nil then
    return arguments[2], "events"
  end
end

-- Returns true if a call passes `value` to the first parameter of a function of the file.
local function passes_on(call, value)
  local position = (call.runner.position or 0) + 1
  return call.target
    and call.arguments[position] == value
    and not call.target.is_method == not call.arguments.is_method
end

-- Returns the first field that a function reads from its parameter, also in the functions to which
-- it passes the parameter. Returns nil if there is none, or if the parameter has any other use.
local function find_only_field_read(handler)
  local first_read
  local reached, is_listed = { handler }, { [handler] = true }
  for _, fn in ipairs(reached) do -- The list grows during the loop.
    core.reset_budget()
    local parameter = fn.parameter
    local other_uses = parameter.uses - #parameter.reads
    for _, call in ipairs(fn.calls or {}) do
      if passes_on(call, parameter) then
        other_uses = other_uses - 1
        if not is_listed[call.target] then
          is_listed[call.target] = true
          table.insert(reached, call.target)
        end
      end
    end
    if other_uses > 0 then
      return nil
    end
    first_read = first_read or parameter.reads[1]
  end
  return first_read
end

local function check_batch_handler(file, call)
  local handler, elements = find_batch_handler(call)
  local read = handler and handler.parameter and find_only_field_read(handler)
  if read then
    file.warn(read.at, LIST_AS_RECORD:format(elements, read.name))
  end
end

-- Settings ----------------------------------------------------------------------------------------

-- Returns the names that a schema declares, or nil if they are unknown. A second mention of the
-- schema's variable could add a name.
local function list_declared(schema)
  if not schema or not schema.keys or schema.has_other_keys or schema.uses > 1 then
    return nil
  end
  local declared = {}
  for i, key in ipairs(schema.keys) do
    declared[i] = key.name
  end
  table.sort(declared)
  return declared
end

-- Returns the schema in the `fields` of a setting's rule, or nil. A second use of the rule could
-- change it.
local function find_nested_schema(schema, name)
  local rule = find_key(schema, name)
  if rule and rule.keys and rule.uses <= 1 then
    return find_key(rule, "fields")
  end
end

local function warn_undeclared(file, at, prefix, name, declared)
  local nearest = names.nearest(name, declared)
  local advice = nearest and names.suggest(nearest, declared) or "add it to mk.config.declare"
  file.warn(at, UNDECLARED_SETTING:format(prefix .. name, advice))
end

-- Checks the settings that are read from a record, and from the tables within it. `prefix` is the
-- record's path in messages, such as "limits.".
local function check_settings(file, record, schema, prefix)
  local declared = list_declared(schema)
  if not declared then
    return
  end
  for _, read in ipairs(list_unknown_reads(record, declared, file.assigned_fields)) do
    warn_undeclared(file, read.at, prefix, read.name, declared)
  end
  for _, read in ipairs(record.reads) do
    check_settings(file, read, find_nested_schema(schema, read.name), prefix .. read.name .. ".")
  end
end

-- Checks the argument of mk.config.get.
local function check_setting_path(file, path, schema)
  local prefix = ""
  for name in (path.string or ""):gmatch "[^.]+" do
    local declared = list_declared(schema)
    if not declared or file.assigned_fields[name] then
      return
    elseif not names.is_one_of(name, declared) then
      return warn_undeclared(file, path.at, prefix, name, declared)
    end
    schema = find_nested_schema(schema, name)
    prefix = prefix .. name .. "."
  end
end

-- Returns the schema if the file declares exactly one, or nil.
local function find_schema(calls)
  local schemas = {}
  for _, call in ipairs(calls) do
    if call.path == "mk.config.declare" then
      table.insert(schemas, call.arguments[1] or {})
    end
  end
  return #schemas == 1 and schemas[1] or nil
end

-- Routes ------------------------------------------------------------------------------------------

local RESPONSE_FIELDS = signatures["mk.http.route"].response_fields

-- Returns true for a string or a table in the source. Any other value may be nil.
local function is_literal(value)
  return value and (value.string or value.keys)
end

-- Checks the tables that a handler returns, also through other functions.
local function check_responses(file, handler)
  if not handler.returns or file.checked_handlers[handler] then
    return
  end
  file.checked_handlers[handler] = true
  for _, response in ipairs(handler.returns) do
    for _, key in ipairs(response.keys or {}) do
      if not names.is_one_of(key.name, RESPONSE_FIELDS) then
        file.warn(
          key.at,
          UNKNOWN_RESPONSE_FIELD:format(key.name, suggest(key.name, RESPONSE_FIELDS))
        )
      end
    end
    if is_literal(find_key(response, "body")) and is_literal(find_key(response, "json")) then
      file.warn(response.at, BODY_AND_JSON)
    end
    if response.call then
      check_responses(file, response.call.callee)
    end
  end
end

--- Calls warn(at, message) for each unknown field in a file.
---@param calls lint.Call[] All calls of the file.
---@param assigned_fields table<string, true> The names of the fields that it assigns in any table.
function records.check(calls, assigned_fields, warn)
  local file = { assigned_fields = assigned_fields, warn = warn, checked_handlers = {} }
  for hook, events in pairs(list_events_by_hook(calls)) do
    check_hook(file, hook, events)
  end
  local schema = find_schema(calls)
  for _, call in ipairs(calls) do
    core.reset_budget()
    check_batch_handler(file, call)
    local first = call.arguments[1] or {}
    if call.path == "mk.config.declare" then
      check_settings(file, call.record, first, "")
    elseif call.record then
      check_reads(
        file,
        call.record,
        "the result of " .. call.path,
        signatures[call.path].result_fields
      )
    elseif call.path == "mk.config.get" then
      check_setting_path(file, first, schema)
    elseif call.path == "mk.config.on_change" and first.parameter and first.uses <= 1 then
      -- The callback receives the settings. With a second use, it could also receive another table.
      check_settings(file, first.parameter, schema, "")
    elseif call.path == "mk.http.route" then
      check_responses(file, call.arguments[3] or {})
    end
  end
end

return records
