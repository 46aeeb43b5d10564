-- Checks settings against a valid schema (see schema.lua), and fills in their defaults.
--
-- A check raises an error for the first violation of its rule. That error is recorded, and the
-- validation continues with the next setting. `path` names a setting in messages, as in
-- "jobs[1].env".
--
-- A tool outside the cluster may not know the value of a reference (deploy/references.lua). The
-- reference is then *unchecked*, and the setting contains the reference's default or else a
-- *placeholder* of the right type.
--
-- The entry point is list_errors(), which recurses through checks.fields(), collect_errors() and
-- check_value(). Their argument `errors` is both the list of messages and the context of the
-- validation (config.Errors).
local callback = require "moonkeeper.util.callback"
local core = require "moonkeeper.core"
local error_text = require "moonkeeper.util.error_text"
local names = require "moonkeeper.util.names"
local schemas = require "moonkeeper.api.config.schema"
local tree = require "moonkeeper.api.config.tree"

local ITEMS_PER_YIELD = 200 -- A long list must not exhaust the CPU time limit of a task.

-- Lua reads `timeout_ms = 30,000` as the setting 30, followed by the list element 0.
local UNNAMED_VALUE = "has a value without a name; a number must not contain a comma, as in 30,000"

local validator = {}

local may_lack_secret = setmetatable({}, { __mode = "k" }) -- set of validated tables

--- Returns true if the table has been validated against a schema that has the setting
--- `missing_secret`. With that setting, a script declares that it can handle a job whose reference
--- this node could not read.
function validator.may_lack_secret(values)
  return may_lack_secret[values] == true
end

local function fail(path, text, ...)
  error(("config: %s " .. text):format(path, ...), 0)
end

-- `key` is from tree.list_key_names().
local function is_unnamed_number(values, key)
  return values[key] == nil and type(values[tonumber(key)]) == "number"
end

-- One check for each attribute of a rule. check_value() calls them, and those for tables call it
-- again.
local checks = {}

function checks.type(path, value, rule)
  local actual = tree.type_of(value)
  local is_integer_for_number = rule.type == "number" and actual == "integer"
  if actual ~= rule.type and not is_integer_for_number then
    local expected = rule.items and "list" or rule.type
    local article = expected == "integer" and "an" or "a"
    fail(path, "must be %s %s, got %s", article, expected, actual)
  end
end

local length_units = { table = "element", string = "byte" }

-- Bounds apply to the value of a number and to the length of a list or string.
function checks.bounds(path, value, rule)
  local unit = length_units[type(value)]
  local size = unit and #value or value
  local function fail_bound(relation, bound)
    if value == "" then
      fail(path, "must not be empty")
    end
    if not unit then
      fail(path, "must be %s %s, got %s", relation, bound, size)
    end
    local plural = bound ~= 1 and "s" or ""
    fail(path, "must have %s %s %s%s, got %s", relation, bound, unit, plural, size)
  end
  if rule.min and size < rule.min then
    fail_bound("at least", rule.min)
  end
  if rule.max and size > rule.max then
    fail_bound("at most", rule.max)
  end
end

function checks.one_of(path, value, rule)
  for _, allowed in ipairs(rule.one_of) do
    if allowed == value then
      return
    end
  end
  fail(path, "must be one of %s, got %s", table.concat(rule.one_of, ", "), tostring(value))
end

local function raise_problem(path, problem)
  if problem then
    error(("config: %s: %s"):format(path, error_text(problem)), 0)
  end
end

---@class config.Errors: string[] The messages of one validation.
---@field values table The settings.
---@field unchecked table<string, config.Reference> The unchecked references, by to_reference_path().
---@field is_public boolean? The messages may be published, and `values` has dummy values for the secrets.

-- Converts "jobs[1].env" to "config.jobs.1.env".
local function to_reference_path(path)
  return "config." .. path:gsub("%[(%d+)%]", ".%1")
end

-- Only the type of a placeholder can be checked. If the rule names a value that the script is sure
-- to accept, that value replaces the placeholder in the settings, at `keys`.
function checks.placeholder(path, value, rule, errors, keys)
  checks.type(path, value, rule)
  if rule.default ~= nil then
    tree.replace(errors.values, keys, rule.default)
  elseif rule.one_of then
    tree.replace(errors.values, keys, rule.one_of[1])
  elseif type(value) == "number" then
    tree.replace(errors.values, keys, math.max(value, rule.min or value))
  end
end

-- Calls the function in the attribute `check`. If some values are not the real ones, find_problem()
-- calls it instead, and drops an objection that depends on an unchecked value or could publish a
-- secret.
function checks.custom(path, value, rule, errors)
  local has_real_values = not errors.is_public and not next(errors.unchecked)
  if has_real_values then
    raise_problem(path, callback.call_check(rule.check, value, path))
  else
    raise_problem(
      path,
      require("moonkeeper.api.config.check").find_problem(rule, value, path, errors)
    )
  end
end

-- Applies a rule to a value. Raises an error if the value itself is invalid, and adds the errors of
-- its fields and elements to `errors`.
---@param errors config.Errors
local function check_value(path, value, rule, errors)
  local unchecked = next(errors.unchecked) and errors.unchecked[to_reference_path(path)]
  if unchecked then
    if unchecked.is_placeholder then
      checks.placeholder(path, value, rule, errors, unchecked.keys)
    end
    return
  end
  local errors_before = #errors
  checks.type(path, value, rule)
  if rule.items then
    checks.list(path, value)
  end
  if rule.min or rule.max then
    checks.bounds(path, value, rule)
  end
  if rule.one_of then
    checks.one_of(path, value, rule)
  end
  if rule.fields then
    checks.fields(path .. ".", value, rule.fields, errors)
  end
  if rule.items then
    checks.items(path, value, rule.items, errors)
  end
  if rule.values then
    checks.values(path, value, rule.values, errors)
  end
  if #errors > errors_before then
    return -- The remaining checks assume a valid structure.
  end
  if rule.unique then
    checks.unique(path, value, rule.unique, errors.unchecked)
  end
  if rule.format then
    raise_problem(path, schemas.FORMATS[rule.format].find_problem(value))
  end
  if rule.check then
    checks.custom(path, value, rule, errors)
  end
end

-- Checks parent[key]. Records a failure instead of raising it, so that sibling values are also
-- validated.
local function collect_errors(path, parent, key, rule, errors)
  if rule.type == "integer" then
    parent[key] = names.normalize_number(parent[key])
  end
  local ok, problem = pcall(check_value, path, parent[key], rule, errors)
  if not ok then
    errors[#errors + 1] = error_text(problem)
  end
end

local keys_of_schema = setmetatable({}, { __mode = "k" }) -- caches list_valid_keys() for long lists

-- Returns the sorted names of the settings in a schema, except for the removed ones.
local function list_valid_keys(schema)
  local keys = {}
  for _, key in ipairs(tree.list_key_names(schema)) do
    if not schema[key].removed then
      keys[#keys + 1] = key
    end
  end
  return keys
end

-- Returns the keys that an error may suggest. Only mk.config itself is meant to set
-- `missing_secret`.
local function list_public_keys(known)
  local keys = {}
  for _, key in ipairs(known) do
    if key ~= "missing_secret" then
      keys[#keys + 1] = key
    end
  end
  return keys
end

-- Records an error for each unknown or removed key. Returns the set of the keys that these errors
-- suggest.
local function reject_invalid_keys(prefix, values, schema, known, errors)
  local suggested = {}
  for _, key in ipairs(tree.list_key_names(values)) do
    if is_unnamed_number(values, key) then
      local path = prefix == "" and "the table" or prefix:sub(1, -2)
      errors[#errors + 1] = ("config: %s %s"):format(path, UNNAMED_VALUE)
    elseif not schema[key] then
      local public = list_public_keys(known)
      local hint = names.nearest(key, public)
      if hint then
        suggested[hint] = true
      end
      errors[#errors + 1] = ("config: unknown key '%s%s'; %s"):format(
        prefix,
        key,
        names.suggest(hint, public)
      )
    elseif schema[key].removed then
      errors[#errors + 1] = ("config: %s%s has been removed; %s"):format(
        prefix,
        key,
        schema[key].removed
      )
    end
  end
  return suggested
end

-- Checks a record against a schema, and fills in its defaults. A null counts as an absent setting.
function checks.fields(prefix, values, schema, errors)
  keys_of_schema[schema] = keys_of_schema[schema] or list_valid_keys(schema)
  if schema.missing_secret then
    may_lack_secret[values] = true
  end
  local known = keys_of_schema[schema]
  local suggested = reject_invalid_keys(prefix, values, schema, known, errors)
  for _, key in ipairs(known) do
    local rule = schema[key]
    local value = values[key]
    if value ~= nil and value ~= core.null then
      collect_errors(prefix .. key, values, key, rule, errors)
    elseif not rule.required then
      values[key] = rule.default
    elseif not suggested[key] then -- A misspelled key is not also reported as missing.
      errors[#errors + 1] = ("config: %s%s is missing"):format(prefix, key)
    end
  end
end

-- Checks that the keys are consecutive integers starting at 1.
function checks.list(path, list)
  for key in pairs(list) do
    if math.type(key) ~= "integer" or key < 1 or key > #list then
      fail(path, "must be a list, but has the key '%s'", tostring(key))
    end
  end
end

function checks.items(path, list, rule, errors)
  for i in ipairs(list) do
    collect_errors(("%s[%d]"):format(path, i), list, i, rule, errors)
    if i % ITEMS_PER_YIELD == 0 then
      core.reset_budget()
    end
  end
end

-- Checks that the elements have distinct values for `key`, or are themselves distinct if `key` is
-- true.
function checks.unique(path, list, key, unchecked)
  local first = {} -- position of the first element with each value
  local function path_at(i)
    if key == true then
      return ("%s[%d]"):format(path, i)
    end
    return ("%s[%d].%s"):format(path, i, key)
  end
  for i, element in ipairs(list) do
    local value = element
    if key ~= true then
      value = element[key]
    end
    if next(unchecked) and unchecked[to_reference_path(path_at(i))] then
      -- The real value is unknown, so it is not compared.
      value = nil
    end
    if first[value] then
      fail(
        path_at(i),
        "must be unique, but %s is also '%s'",
        path_at(first[value]),
        tostring(value)
      )
    end
    if value ~= nil then
      first[value] = i
    end
  end
end

-- Checks every value of a map with arbitrary string keys.
function checks.values(path, map, rule, errors)
  for _, key in ipairs(tree.list_key_names(map)) do
    -- The keys have been converted to strings, so the lookup fails for a key of another type.
    if is_unnamed_number(map, key) then
      fail(path, UNNAMED_VALUE)
    elseif map[key] == nil then
      fail(path, "must have string keys, got %s", key)
    end
    collect_errors(path .. "." .. key, map, key, rule, errors)
  end
end

--- Validates the settings, and fills in their defaults.
---@param references table<string, config.Reference>
---@param is_public boolean? See config.Errors.
---@return config.Errors
function validator.list_errors(values, schema, references, is_public)
  local errors = { values = values, unchecked = {}, is_public = is_public }
  for path, reference in pairs(references) do
    if reference.is_unchecked then
      errors.unchecked[path] = reference
    end
  end
  checks.fields("", values, schema, errors)
  return errors
end

return validator
