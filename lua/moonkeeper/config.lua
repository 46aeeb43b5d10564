-- mk.config: access to application settings and schema validation.
local callback = require "moonkeeper.callback"
local core = require "moonkeeper.core"
local error_text = require "moonkeeper.error_text"
local names = require "moonkeeper.names"
local reconciler = require "moonkeeper.reconciler"

local ERRORS_MAX = 10 -- errors reported per validation
local ITEMS_PER_YIELD = 200 -- A long list must not exhaust the CPU time limit of a task.
local STAND_INS = { string = "<secret>", integer = 1, number = 1.5, boolean = true } -- for secrets, by type

local config = {}

local may_lack_secret = setmetatable({}, { __mode = "k" }) -- tables whose schema has `missing_secret`
local sources = {} -- of each string that has come from a reference, also in an earlier configuration

local function descend(value, keys)
  for _, key in ipairs(keys) do
    value = value[key]
  end
  return value
end

local referenced = setmetatable({}, { __mode = "k" }) -- by configuration, its names.RESOLVED_SETTING

local function replace_setting(values, keys, value)
  local parent = descend(values, { table.unpack(keys, 1, #keys - 1) })
  parent[keys[#keys]] = value
end

-- Removes the hidden settings. Returns the jobs that lack a referenced value, as a list of { job, message }.
local function strip_hidden(values)
  local missing, resolved =
    values[names.MISSING_SETTING] or {}, values[names.RESOLVED_SETTING] or {}
  values[names.HIDDEN_SETTING], values[names.MISSING_SETTING], values[names.RESOLVED_SETTING] =
    nil, nil, nil
  for _, entry in ipairs(missing) do
    entry.job = descend(values, entry.keys)
  end
  for _, path in ipairs(names.sorted_keys(resolved)) do -- Two sources can have the same text.
    if resolved[path].source then
      sources[descend(values, resolved[path].keys)] = resolved[path].source
    end
  end
  referenced[values] = resolved
  return missing
end

-- Replaces the occurrences that are not part of a longer word.
local function conceal_within(text)
  local secrets = names.sorted_keys(sources)
  table.sort(secrets, function(a, b)
    return #a > #b
  end) -- One secret can contain another.
  for _, secret in ipairs(secrets) do
    text = text:gsub("()" .. secret:gsub("%p", "%%%0") .. "()", function(first, after)
      local neighbors = text:sub(first - 1, first - 1) .. text:sub(after, after)
      return not neighbors:find "%w" and "<" .. sources[secret] .. ">"
    end)
  end
  return text
end

function config.conceal(value)
  if sources[value] then
    return "<" .. sources[value] .. ">"
  end
  if type(value) == "string" then
    return conceal_within(value)
  end
  if type(value) ~= "table" then
    return value
  end
  local copy = {}
  for key, item in pairs(value) do
    copy[key] = config.conceal(item)
  end
  return copy
end

-- Returns true if the setting at `keys` of a configuration is or contains a reference.
function config.has_reference(values, keys)
  for _, reference in pairs(referenced[values]) do
    local depth = 1
    while keys[depth] ~= nil and keys[depth] == reference.keys[depth] do
      depth = depth + 1
    end
    if depth > #keys then
      return true
    end
  end
  return false
end

-- Marks those jobs after validation, or raises an error if the schema of one has not provided for that.
local function mark_missing(missing)
  for _, entry in ipairs(missing) do
    if not may_lack_secret[entry.job] then
      error(entry.message, 0)
    end
    entry.job.missing_secret = entry.message
  end
end

local current = core.config()
local initially_missing = strip_hidden(current)
local declared_schema, local_settings, has_handler

local function lookup(path)
  local value = current
  for key in path:gmatch "[^.]+" do
    if type(value) ~= "table" then
      return nil
    end
    local found = value[key]
    if found == nil then
      found = value[math.tointeger(key)]
    end
    value = found
  end
  return value
end

-- Returns the setting at a dotted path such as "webhook.url", or the default.
function config.get(path, default)
  if type(path) ~= "string" then
    error("get(path, default): path must be a string", 2)
  end
  mark_missing(initially_missing)
  local value = lookup(path)
  if value ~= nil and value ~= core.null then
    return value
  end
  if default == nil then
    core.mark_setting_missing()
  end
  return default
end

local function sorted_keys(t)
  local keys = {}
  for key in pairs(t) do
    keys[#keys + 1] = tostring(key)
  end
  table.sort(keys)
  return keys
end

local function type_of(value)
  return math.type(value) == "integer" and "integer" or type(value)
end

local function fail(path, text, ...)
  error(("config: %s " .. text):format(path, ...), 0)
end

local checks = {}

-- Each check validates one rule attribute and raises an error on a violation.
function checks.type(path, value, rule)
  local actual = type_of(value)
  if actual ~= rule.type and not (rule.type == "number" and actual == "integer") then
    local expected = rule.items and "list" or rule.type
    fail(path, "must be %s %s, got %s", expected == "integer" and "an" or "a", expected, actual)
  end
end

local length_units = { table = "element", string = "byte" }

-- Bounds apply to the value of a number and to the length of a list or string.
function checks.bounds(path, value, rule)
  local unit = length_units[type(value)]
  local size = unit and #value or value
  local function report(relation, bound)
    if value == "" then
      fail(path, "must not be empty")
    end
    if not unit then
      fail(path, "must be %s %s, got %s", relation, bound, size)
    end
    fail(
      path,
      "must have %s %s %s%s, got %s",
      relation,
      bound,
      unit,
      bound ~= 1 and "s" or "",
      size
    )
  end
  if rule.min and size < rule.min then
    report("at least", rule.min)
  end
  if rule.max and size > rule.max then
    report("at most", rule.max)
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

local function check_schedule(spec, tz)
  local _, err = core.schedule(spec, tz)
  return err and err.message
end

-- Predefined formats: the required type and a validator that returns an error message.
local formats = {
  name = {
    "string",
    function(value)
      return not value:find "^[%w_.-]+$"
        and "name must contain only letters, digits, '_', '-' and '.'"
    end,
  },
  environment = {
    "table",
    function(variables)
      for _, name in ipairs(sorted_keys(variables)) do
        if name == "" or name:find "[=\0]" then
          return ("invalid variable name '%s'"):format(name)
        end
      end
    end,
  },
  schedule = {
    "string",
    function(spec)
      return check_schedule(spec, "UTC")
    end,
  },
  time_zone = {
    "string",
    function(tz)
      return check_schedule("@daily", tz)
    end,
  },
}

local function report(path, problem)
  if problem then
    error(("config: %s: %s"):format(path, error_text(problem)), 0)
  end
end

---@class config.Errors: string[] The messages of one validation.
---@field values table The settings.
---@field unchecked table<string, table> The references without a value; see references.substitute().
---@field is_public boolean? The messages may be published, and `values` has stand-ins for the secrets.

-- Converts "jobs[1].env" to "config.jobs.1.env".
local function to_reference_path(path)
  return "config." .. path:gsub("%[(%d+)%]", ".%1")
end

-- Only the type of a placeholder is known. It gives way to a value that the script is sure to accept, if
-- the rule has one.
function checks.placeholder(path, value, rule, errors, keys)
  checks.type(path, value, rule)
  if rule.default ~= nil then
    replace_setting(errors.values, keys, rule.default)
  elseif rule.one_of then
    replace_setting(errors.values, keys, rule.one_of[1])
  elseif type(value) == "number" then
    replace_setting(errors.values, keys, math.max(value, rule.min or value))
  end
end

function checks.custom(path, value, rule, errors)
  local has_real_values = not errors.is_public and not next(errors.unchecked)
  if has_real_values then
    report(path, callback.call(rule.check, value, path))
  else
    report(path, require("moonkeeper.config_check").find_problem(rule, value, path, errors))
  end
end

---@param errors config.Errors
local function check(path, value, rule, errors)
  local reference = next(errors.unchecked) and errors.unchecked[to_reference_path(path)]
  if reference then
    if reference.is_placeholder then
      checks.placeholder(path, value, rule, errors, reference.keys)
    end
    return
  end
  local before = #errors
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
  if #errors > before then
    return -- The remaining checks assume a valid structure.
  end
  if rule.unique then
    checks.unique(path, value, rule.unique, errors.unchecked)
  end
  if rule.format then
    report(path, formats[rule.format][2](value))
  end
  if rule.check then
    checks.custom(path, value, rule, errors)
  end
end

-- Records a failure instead of raising it, so that sibling values are also validated.
local function collect_errors(path, value, rule, errors)
  local ok, problem = pcall(check, path, value, rule, errors)
  if not ok then
    errors[#errors + 1] = error_text(problem)
  end
end

local keys_of_schema = setmetatable({}, { __mode = "k" }) -- The items of a list share one schema.

local function list_valid_keys(schema)
  local keys = {}
  for _, key in ipairs(sorted_keys(schema)) do
    if not schema[key].removed then
      keys[#keys + 1] = key
    end
  end
  return keys
end

-- Returns the keys that an error may suggest. Only mark_missing() is meant to set `missing_secret`.
local function list_public_keys(known)
  local keys = {}
  for _, key in ipairs(known) do
    if key ~= "missing_secret" then
      keys[#keys + 1] = key
    end
  end
  return keys
end

function checks.fields(prefix, values, schema, errors)
  keys_of_schema[schema] = keys_of_schema[schema] or list_valid_keys(schema)
  if schema.missing_secret then
    may_lack_secret[values] = true
  end
  local known, suggested = keys_of_schema[schema], {}
  for _, key in ipairs(sorted_keys(values)) do
    if not schema[key] then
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
  for _, key in ipairs(known) do
    local rule, value = schema[key], values[key]
    if value ~= nil and value ~= core.null then
      collect_errors(prefix .. key, value, rule, errors)
    elseif not rule.required then
      values[key] = rule.default
    elseif not suggested[key] then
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
  for i, value in ipairs(list) do
    collect_errors(("%s[%d]"):format(path, i), value, rule, errors)
    if i % ITEMS_PER_YIELD == 0 then
      core.reset_budget()
    end
  end
end

-- Checks that the elements, or their values for the given key, are distinct.
function checks.unique(path, list, key, unchecked)
  local first = {}
  local function at(i)
    return ("%s[%d]%s"):format(path, i, key ~= true and "." .. key or "")
  end
  for i, element in ipairs(list) do
    local value = element
    if key ~= true then
      value = element[key]
    end
    if next(unchecked) and unchecked[to_reference_path(at(i))] then
      value = nil
    end
    if first[value] then
      fail(at(i), "must be unique, but %s is also '%s'", at(first[value]), tostring(value))
    end
    if value ~= nil then
      first[value] = i
    end
  end
end

-- Checks every value of a map with arbitrary string keys.
function checks.values(path, map, rule, errors)
  for _, key in ipairs(sorted_keys(map)) do
    if map[key] == nil then
      fail(path, "must have string keys, got %s", key)
    end
    collect_errors(path .. "." .. key, map[key], rule, errors)
  end
end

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
local check_schema

-- Rejects unknown attributes, because a misspelled constraint would not be enforced.
local function check_attributes(path, rule)
  for _, attribute in ipairs(sorted_keys(rule)) do
    if not names.is_one_of(attribute, attributes) then
      local hint = names.nearest(attribute, attributes)
      error(
        ("declare: %s has unknown attribute '%s'; %s"):format(
          path,
          attribute,
          names.suggest(hint, attributes)
        ),
        0
      )
    end
  end
  if (rule.min or rule.max) and not (has_bounds[rule.type] or rule.items) then
    error(("declare: %s: min and max apply only to numbers, strings and lists"):format(path), 0)
  end
  local format = formats[rule.format]
  if rule.format and (not format or format[1] ~= rule.type) then
    error(
      ("declare: %s: format '%s' is %s"):format(
        path,
        tostring(rule.format),
        format and "only valid for a " .. format[1]
          or "not one of " .. table.concat(sorted_keys(formats), ", ")
      ),
      0
    )
  end
  local key, fields = rule.unique, rule.items and rule.items.fields
  if key and not (rule.items and key == true) and not (fields and fields[key]) then
    error(("declare: %s: unique must be true or a field name of the list items"):format(path), 0)
  end
end

local function check_rule(path, rule)
  if type(rule) ~= "table" or not (types[rule.type] or rule.removed) then
    error(("declare: %s needs a type (string, number, integer, boolean, table)"):format(path), 0)
  end
  check_attributes(path, rule)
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

function check_schema(prefix, schema)
  for _, key in ipairs(sorted_keys(schema)) do
    check_rule(prefix .. key, schema[key])
  end
end

local function is_within(keys, setting)
  local depth = 0
  for name in setting:gmatch "[^.]+" do
    depth = depth + 1
    if name ~= "*" and name ~= keys[depth] then
      return false
    end
  end
  return keys[depth] ~= nil
end

local function is_local(keys)
  for _, setting in ipairs(local_settings) do
    if is_within(keys, setting) then
      return true
    end
  end
  return false
end

-- Returns a message if a setting that the app replicates is a reference.
local function check_references(values)
  local resolved = local_settings and referenced[values] or {}
  for _, path in ipairs(names.sorted_keys(resolved)) do
    if not is_local(resolved[path].keys) then
      local message = (
        "config: %s cannot be a reference, because its value would be stored in the cluster; "
        .. "write the value itself"
      ):format(path:sub(#"config." + 1))
      core.mark_error_harmless(message)
      return message
    end
  end
end

local function list_errors(values, schema, references, is_public)
  local errors = { values = values, unchecked = {}, is_public = is_public }
  for path, reference in pairs(references) do
    if reference.is_unchecked then
      errors.unchecked[path] = reference
    end
  end
  checks.fields("", values, schema, errors)
  return errors
end

local function join_errors(errors)
  local message = table.concat(errors, "\n", 1, math.min(#errors, ERRORS_MAX))
  if #errors > ERRORS_MAX then
    return ("%s\nconfig: and %d more"):format(message, #errors - ERRORS_MAX)
  end
  return message
end

-- Returns a copy of the settings with meaningless values for the references.
local function copy_without_secrets(values)
  local copy = core.msgpack.decode(core.msgpack.encode(values))
  for _, reference in pairs(referenced[values]) do
    local stand_in = STAND_INS[type_of(descend(copy, reference.keys))]
    if stand_in then
      replace_setting(copy, reference.keys, stand_in)
    end
  end
  return copy
end

-- Returns the set of errors that the result of copy_without_secrets() causes. An invalid stand-in hides the
-- errors of the enclosing tables, so a second validation leaves the stand-ins unchecked.
local function find_public_errors(copy, schema, references)
  local unchecked = {}
  for path, reference in pairs(references) do
    unchecked[path] = { keys = reference.keys, is_unchecked = true }
  end
  local is_public = {}
  for _, skipped in ipairs { {}, unchecked } do
    for _, message in ipairs(list_errors(copy, schema, skipped, true)) do
      is_public[message] = true
    end
  end
  return is_public
end

-- Returns the message for an app with secrets. An error cannot quote a secret if the same error occurs
-- without the secrets, so such errors come first and are published.
local function publish_errors(errors, is_public)
  local public, private = {}, {}
  for _, message in ipairs(errors) do
    table.insert(is_public[message] and public or private, message)
  end
  if #public > 0 then
    core.mark_error_harmless(join_errors(public), #private > 0)
  end
  if #public == 0 or #private == 0 then
    return join_errors(errors)
  end
  return join_errors(public) .. "\n" .. join_errors(private)
end

-- Validates the settings and fills in defaults. Returns nil on success, or an error message with one line per
-- invalid setting.
local function validate(values, schema)
  -- The copy is made first, because the function of a rule can store a secret in another setting.
  local has_copy, copy
  if referenced[values] and core.has_secrets() then
    has_copy, copy = pcall(copy_without_secrets, values) -- The script may have added a function.
  end
  local errors = list_errors(values, schema, referenced[values] or {})
  if #errors == 0 then
    return nil
  end
  if has_copy then
    return publish_errors(errors, find_public_errors(copy, schema, referenced[values]))
  end
  return join_errors(errors)
end

config.validate = validate

-- Validates the configuration, fills in defaults and returns it. Raises an error with one line per
-- invalid setting. See mk.ConfigRule in meta/moonkeeper.lua for the rule attributes.
function config.declare(schema, opts)
  names.check_options(opts, { local_settings = "table" }, 2)
  local_settings = opts and opts.local_settings
  local ok, problem = pcall(check_schema, "", schema)
  if not ok then
    error(problem, 2)
  end
  problem = check_references(current) or validate(current, schema)
  core.mark_config_validated(not problem)
  if problem then
    error(problem, 0)
  end
  mark_missing(initially_missing)
  declared_schema = schema
  return current
end

-- Reconfiguration ---------------------------------------------------------------------------------

-- `policy` lets `apps deploy --dry-run` predict the effect of fn. See moonkeeper.cli.apps.preview.
local function register(fn, policy)
  if has_handler then
    error("an application can call mk.config.on_change or reconcile only once", 3)
  end
  has_handler = true
  core.on_reconfigure(function(values)
    local missing = strip_hidden(values)
    local problem = check_references(values)
      or declared_schema and validate(values, declared_schema)
    if problem then
      error(problem, 0)
    end
    mark_missing(missing)
    if callback.call(fn, values, current) == false then
      return false
    end
    current = values
    return true
  end, core.msgpack.encode(policy))
end

-- Registers fn(new, old) to apply a changed configuration without a restart.
function config.on_change(fn)
  if type(fn) ~= "function" then
    error("on_change(fn): fn must be a function, got " .. type(fn), 2)
  end
  register(fn, {})
end

-- Like on_change, for an fn that itself starts, restarts and stops the elements of a list setting. A dry run
-- names the changed elements by their field `key`.
function config.on_list_change(setting, key, fn)
  register(fn, { setting = setting, key = key })
end

local function encode_without_list_setting(values, excluded)
  local rest = {}
  for name, value in pairs(values) do
    rest[name] = value
  end
  rest[excluded] = nil
  return core.msgpack.encode(rest)
end

local action_types = {
  key = "string",
  start = "function",
  stop = "function",
  update = "function",
  place = "function",
  check = "function",
}

-- Starts an instance for each element of a list setting and updates the instances when the list changes.
function config.reconcile(setting, actions)
  names.check_options(actions, action_types, 2)
  if type(setting) ~= "string" or not (actions and actions.start and actions.stop) then
    error(
      "reconcile(setting, actions): a setting name and the actions start and stop are required",
      2
    )
  end
  mark_missing(initially_missing)
  local instances, other_settings =
    reconciler.new(actions), encode_without_list_setting(current, setting)
  instances:apply(current[setting] or {})
  register(function(new, old)
    if encode_without_list_setting(new, setting) ~= other_settings then
      return false
    end
    if actions.check then
      callback.call(actions.check, new[setting] or {})
    end
    local ok, err = pcall(instances.apply, instances, new[setting] or {})
    if ok then
      return true
    end
    instances:apply(old[setting] or {})
    error(err, 0)
  end, {
    setting = setting,
    key = instances.key,
    updates = actions.update ~= nil,
    placement = actions.place and reconciler.PLACEMENT,
  })
end

return config
