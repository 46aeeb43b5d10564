-- Checks the schema that a script passes to mk.config.declare, and defines the predefined formats.
--
-- A schema maps the name of each setting to a *rule* (mk.ConfigRule in meta/moonkeeper.lua), whose
-- fields are called *attributes*. An attribute that could not be enforced is an error.
--
-- Rules nest in three ways: `fields` is the schema of a record, `items` is the rule for the
-- elements of a list, and `values` is the rule for the values of a map. A rule with `removed` marks
-- a former setting.
local core = require "moonkeeper.core"
local names = require "moonkeeper.util.names"
local tree = require "moonkeeper.api.config.tree"

-- Formats -----------------------------------------------------------------------------------------

local function find_name_problem(name)
  if not name:find "^[%w_.-]+$" then
    return "name must contain only letters, digits, '_', '-' and '.'"
  end
end

local function find_environment_problem(variables)
  for _, name in ipairs(tree.list_key_names(variables)) do
    if name == "" or name:find "[=\0]" then
      return ("invalid variable name '%s'"):format(name)
    end
  end
end

local function find_schedule_problem(spec, tz)
  local _, err = core.schedule(spec, tz or "UTC")
  if err then
    return err.message
  end
end

local function find_time_zone_problem(tz)
  return find_schedule_problem("@daily", tz) -- The expression is valid, so only the zone can fail.
end

-- The values of the attribute `format`. find_problem(value) returns a message if the value is
-- invalid.
local FORMATS = {
  name = { type = "string", find_problem = find_name_problem },
  environment = { type = "table", find_problem = find_environment_problem },
  schedule = { type = "string", find_problem = find_schedule_problem },
  time_zone = { type = "string", find_problem = find_time_zone_problem },
}

-- Schemas -----------------------------------------------------------------------------------------

local types = { string = true, number = true, integer = true, boolean = true, table = true }
local attributes = {
  "check",
  "default",
  "fields",
  "format",
  "items",
  "max",
  "min",
  "one_of",
  "removed",
  "required",
  "type",
  "unique",
  "values",
}
local has_bounds = { number = true, integer = true, string = true }
local check_schema -- It is mutually recursive with check_rule().

local function fail(text, ...)
  error("declare: " .. text:format(...), 0)
end

-- Rejects unknown attributes, because a misspelled constraint would not be enforced.
local function check_attributes(path, rule)
  for _, attribute in ipairs(tree.list_key_names(rule)) do
    if not names.is_one_of(attribute, attributes) then
      local hint = names.nearest(attribute, attributes)
      fail("%s has unknown attribute '%s'; %s", path, attribute, names.suggest(hint, attributes))
    end
  end
end

local function check_bounds(path, rule)
  if not has_bounds[rule.type] and not rule.items then
    fail("%s: min and max apply only to numbers, strings and lists", path)
  end
end

local function check_format(path, rule)
  local format = FORMATS[rule.format]
  if not format then
    local known = table.concat(tree.list_key_names(FORMATS), ", ")
    fail("%s: format '%s' is not one of %s", path, tostring(rule.format), known)
  elseif format.type ~= rule.type then
    fail("%s: format '%s' is only valid for a %s", path, rule.format, format.type)
  end
end

-- `unique` is true to compare the elements of a list, or else names the field by which they are
-- compared.
local function check_unique(path, rule)
  local items = rule.items
  local compares_items = items and rule.unique == true
  local compares_field = items and items.fields and items.fields[rule.unique]
  if not compares_items and not compares_field then
    fail("%s: unique must be true or a field name of the list items", path)
  end
end

local function check_rule(path, rule)
  if type(rule) ~= "table" or not (types[rule.type] or rule.removed) then
    fail("%s needs a type (string, number, integer, boolean, table)", path)
  end
  check_attributes(path, rule)
  if rule.min or rule.max then
    check_bounds(path, rule)
  end
  if rule.format then
    check_format(path, rule)
  end
  if rule.unique then
    check_unique(path, rule)
  end
  if rule.fields then
    check_schema(path .. ".", rule.fields)
  end
  if rule.items then
    check_rule(path .. "[]", rule.items)
  end
  if rule.values then
    check_rule(path .. ".*", rule.values)
  end
end

-- Raises an error for the first invalid rule. In messages, `prefix` precedes the name of the
-- setting.
function check_schema(prefix, schema)
  for _, key in ipairs(tree.list_key_names(schema)) do
    check_rule(prefix .. key, schema[key])
  end
end

return { check = check_schema, FORMATS = FORMATS }
