-- Configured task kinds and node labels.
local tables = require "tasks.tables"

local kinds = {}

-- Schema of a task kind. A task can override every field except `handler`.
kinds.rule = { type = "table", fields = {
  argv = { type = "table", min = 1, items = { type = "string" } },
  handler = { type = "string" },
  label = { type = "string" },
  exclusive = { type = "boolean", default = false },
  movable = { type = "boolean", default = false },
  retries = { type = "integer", min = 0, default = 0 },
  timeout_ms = { type = "integer", min = 1 },
} }

-- Returns an option of a task. If the task does not set the option, returns the default for its
-- kind.
function kinds.option(settings, value, name)
  if value[name] ~= nil then return value[name] end
  local kind = settings.kinds[value.kind]
  return kind and kind[name]
end

-- Returns the exponential backoff for the given number of failures.
function kinds.backoff_ms(settings, failures)
  return settings.retry_ms << math.max(0, math.min(failures - 1, 10))
end

-- Returns the set of all node labels.
function kinds.labels_of(nodes)
  local labels = {}
  for _, node in pairs(nodes) do
    for _, label in ipairs(node.labels or {}) do labels[label] = true end
  end
  return labels
end

-- Returns an error message if no node has the label.
local function check_label(label, labels)
  if not label or labels[label] then return nil end
  local known = tables.sorted_keys(labels)
  return ("no node has the label '%s'; %s"):format(label,
    #known > 0 and "available: " .. table.concat(known, ", ") or "no labels are configured")
end

-- Returns an error message if the task can never be scheduled.
function kinds.validate(settings, value, labels)
  if value.kind and not settings.kinds[value.kind] then
    local known = tables.sorted_keys(settings.kinds)
    return ("unknown kind '%s'; %s"):format(value.kind,
      #known > 0 and "available: " .. table.concat(known, ", ") or "no kinds are configured")
  end
  if not value.kind and not value.argv then return "task has neither a kind nor argv" end
  return check_label(kinds.option(settings, value, "label"), labels)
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
  local labels = kinds.labels_of(settings.nodes)
  for _, name in ipairs(tables.sorted_keys(settings.kinds)) do
    local kind, path = settings.kinds[name], "config: kinds." .. name
    if (kind.argv == nil) == (kind.handler == nil) then
      error(path .. " must have either argv or handler", 0)
    end
    local err = check_label(kind.label, labels)
    if err then error(path .. ".label: " .. err, 0) end
    if kind.handler then
      kind.fn, err = find_handler(kind.handler)
      if err then error(path .. ".handler: " .. err, 0) end
    end
  end
end

return kinds
