-- Validates the faults and the filters of actions that a test passes to inject.lua. Each find_
-- function returns an error message, or nil.
local faults = require "moonkeeper.test.faults"
local KINDS = require "moonkeeper.test.fault_kinds"
local names = require "moonkeeper.util.names"

local STATUS_MAX = 599

local fault_options = {}

-- Each field has its type, the list of its values, or true to accept anything.
local FILTER_FIELDS = {
  at = "string",
  from = "string",
  call = "string",
  subject = "string",
  nth = "number",
  point = { "before", "effect", "after" },
  kind = { "http", "socket", "program", "file", "read", "write", "message", "acquire", "release" },
}

local OPTIONAL_FIELDS = {
  for_ms = "number",
  heal_at = "table",
  by_ms = "number",
  status = "number",
  mock = "string",
  settings = "table",
}

-- `interval` matters only in a schedule.
local FAULT_FIELDS =
  { fault = faults.NAMES, target = true, delay_ms = "number", interval = "number" }
for name, rule in pairs(OPTIONAL_FIELDS) do
  FAULT_FIELDS[name] = rule
end
for name, rule in pairs(FILTER_FIELDS) do
  FAULT_FIELDS[name] = rule
end

--- Returns true if a filter, or a fault, has a field that selects an action.
function fault_options.is_aimed(filter)
  return (filter.at or filter.from or filter.call or filter.subject or filter.kind) ~= nil
end

local function is_positive_integer(value)
  return math.type(value) == "integer" and value >= 1
end

local function find_field_error(filter, fields)
  if type(filter) ~= "table" then
    return "expected a table, got " .. type(filter)
  end
  local err = names.option_error(filter, fields)
  if err then
    return err
  end
  if filter.nth and not is_positive_integer(filter.nth) then
    return "nth must be a positive integer"
  end
  local needs_action = filter.nth or filter.point
  if needs_action and not fault_options.is_aimed(filter) then
    return "nth and point require at, call, subject or kind"
  end
end

function fault_options.find_filter_error(filter)
  return find_field_error(filter, FILTER_FIELDS)
end

local function is_valid_target(c, target)
  return target == nil
    or c.members[target]
    or names.is_one_of(target, { "actor", "leader", "other" })
end

local function find_target_error(c, fault, kind)
  if not is_valid_target(c, fault.target) then
    return 'target must be "actor", "leader", "other" or a node'
  end
  if kind.hits_all and fault.target then
    return fault.fault .. " affects all nodes, and accepts no target"
  end
  if not kind.call then
    return nil
  end
  -- A fault of a call always hits that call just before it is sent.
  local chooses_node_or_time = fault.point or fault.target or fault.delay_ms
  if not fault_options.is_aimed(fault) or chooses_node_or_time then
    return fault.fault
      .. " requires at, call, subject or kind, and accepts no point, target or delay_ms"
  end
end

local function find_option_error(c, fault, kind)
  local accepted = kind.options or {}
  for _, name in ipairs(names.sorted_keys(OPTIONAL_FIELDS)) do
    if fault[name] and not accepted[name] then
      return fault.fault .. " accepts no " .. name
    end
  end
  -- An aimed fault can take its mock from the action.
  local needs_mock = kind.layer == "mock" and not fault_options.is_aimed(fault)
  local uses_mock = fault.mock or needs_mock
  if uses_mock and not c.mocks[fault.mock] then
    return "mock must be one of " .. table.concat(names.sorted_keys(c.mocks), ", ")
  end
  if fault.mock == "mk.fs" and not kind.can_hit(nil, c.mocks[fault.mock]) then
    return fault.fault .. " does not apply to mk.fs"
  end
  local is_valid_status = is_positive_integer(fault.status) and fault.status <= STATUS_MAX
  if fault.status and not is_valid_status then
    return "status must be an exit code or an HTTP status"
  end
  if fault.fault == "clock_step" and math.type(fault.by_ms) ~= "integer" then
    return "clock_step requires by_ms, an integer"
  end
  if fault.heal_at then
    return fault_options.find_filter_error(fault.heal_at)
  end
end

function fault_options.find_fault_error(c, fault)
  local err = find_field_error(fault, FAULT_FIELDS)
  if err then
    return err
  end
  local kind = KINDS[fault.fault]
  if not kind then
    return "fault is missing; " .. names.suggest(nil, faults.NAMES)
  end
  return find_target_error(c, fault, kind) or find_option_error(c, fault, kind)
end

return fault_options
