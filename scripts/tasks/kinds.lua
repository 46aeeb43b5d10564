-- Configured task kinds, and the options that a task inherits from its kind.
local tables = require "tasks.tables"

local kinds = {}

local METRIC_LABEL_MAX = 128 -- bytes

kinds.NONE = "(none)"

-- The settings of a kind that a task can override.
kinds.OPTIONS = { "argv", "label", "labels", "nodes", "exclusive", "movable", "retries", "timeout_ms" }

-- Returns an option of a task. If the task does not set the option, returns the default for its
-- kind.
function kinds.option(settings, value, name)
  if value[name] ~= nil then return value[name] end
  local kind = settings.kinds[value.kind]
  return kind and kind[name]
end

-- Returns what determines the nodes on which a task can run. The result is also an mk.Placement.
function kinds.requirements(settings, value)
  return { kind = value.kind, label = kinds.option(settings, value, "label"),
    labels = kinds.option(settings, value, "labels"), nodes = kinds.option(settings, value, "nodes"),
    user = (settings.kinds[value.kind] or {}).user }
end

-- Returns the name of a task's kind for metrics, events and health problems. All unknown kinds are reported
-- as NONE.
function kinds.name_of(settings, value)
  if settings.kinds[value.kind] then return value.kind:sub(1, METRIC_LABEL_MAX) end
  return kinds.NONE
end

-- Returns the set of the labels in the `nodes` setting.
function kinds.configured_labels(settings)
  local labels = {}
  for _, node in pairs(settings.nodes) do tables.set_of(node.labels, labels) end
  return labels
end

local function describe_choices(set, noun)
  if not next(set) then return ("no %s are configured"):format(noun) end
  return "available: " .. table.concat(tables.sorted_keys(set), ", ")
end

-- Returns an error message unless the label is in the set.
function kinds.check_label(label, labels)
  if labels[label] then return nil end
  return ("no node has the label '%s'; %s"):format(label, describe_choices(labels, "labels"))
end

-- Returns an error message unless the kind is configured.
function kinds.check_name(settings, name)
  if settings.kinds[name] then return nil end
  return ("unknown kind '%s'; %s"):format(name, describe_choices(settings.kinds, "kinds"))
end

-- Resolves a name such as "thumbnails.make" to a function of a module in handlers_dir.
local function find_handler(text)
  local module, name = text:match "^(.+)%.([%a_][%w_]*)$"
  local found, loaded = pcall(require, module or text)
  local fn = found and type(loaded) == "table" and loaded[name]
  if fn then return fn end
  return nil, ("cannot load handler %s: %s"):format(text, found and "no such function" or tostring(loaded))
end

-- Validates the configured kinds and resolves each handler into kind.fn. Raises an error on
-- failure.
function kinds.load(settings)
  if settings.handlers_dir then package.path = settings.handlers_dir .. "/?.lua;" .. package.path end
  local labels = kinds.configured_labels(settings)
  for _, name in ipairs(tables.sorted_keys(settings.kinds)) do
    local kind, path = settings.kinds[name], "config: kinds." .. name
    if (kind.argv == nil) == (kind.handler == nil) then
      error(path .. " must have either argv or handler", 0)
    end
    if kind.handler and kind.user then error(path .. ".user requires argv instead of handler", 0) end
    local err = kind.label and kinds.check_label(kind.label, labels)
    if err then error(path .. ".label: " .. err, 0) end
    if kind.handler then
      kind.fn, err = find_handler(kind.handler)
      if err then error(path .. ".handler: " .. err, 0) end
    end
  end
end

return kinds
