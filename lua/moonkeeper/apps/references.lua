-- References in the configuration of a deployed app. Each node replaces { from_file = PATH } and
-- { from_env = NAME } with a local value, so the value is never written to the Raft log.
--
-- A job that is restricted to some nodes may lack a value for its program. The value is then an empty string,
-- and names.MISSING_SETTING lists { keys = the path of the job, message }. mk.config rejects such a
-- configuration unless the job's schema has the setting `missing_secret`.
local names = require "moonkeeper.names"

local FIELDS = {
  from_file = "string",
  from_env = "string",
  default = true,
  type = { "string", "number", "boolean" },
}
local BOOLEANS = { ["true"] = true, ["false"] = false }
local CONVERTERS = {
  string = tostring,
  number = tonumber,
  boolean = function(s)
    return BOOLEANS[s]
  end,
}
local PLACEHOLDERS = { number = 1, boolean = true } -- A string names its source.
local PROGRAM_SETTINGS = { argv = true, env = true, cwd = true }

local references = {}

local sources = {} -- by app name, the source of each string that this node has resolved
local latest_texts = {} -- by app name, the text of each source at the last resolution, or false if missing

local function raise(path, format, ...)
  error(("%s: " .. format):format(path, ...), 0)
end

local function check_reference(reference, path)
  local err = names.option_error(reference, FIELDS)
  if err then
    raise(path, "%s", err)
  end
  if reference.from_file and reference.from_env then
    raise(path, "use either from_file or from_env")
  end
  if reference.from_file and not reference.from_file:find "^/" then
    raise(path, "from_file must be an absolute path")
  end
end

-- Replaces each reference below `parent`, in place, with the result of visit(reference, path, keys).
local function replace(parent, parent_path, visit, keys)
  keys = keys or {}
  for key, value in pairs(parent) do
    local path = ("%s.%s"):format(parent_path, key)
    table.insert(keys, key)
    if type(value) == "table" and (value.from_file ~= nil or value.from_env ~= nil) then
      check_reference(value, path)
      parent[key] = visit(value, path, keys)
    elseif type(value) == "table" then
      replace(value, path, visit, keys)
    end
    table.remove(keys)
  end
  return parent
end

-- Copies plain data without cycles. A table keeps its metatable, and thus the mark of mk.array.
local function deep_copy(value)
  if type(value) ~= "table" then
    return value
  end
  local copy = {}
  for key, item in pairs(value) do
    copy[key] = deep_copy(item)
  end
  return setmetatable(copy, getmetatable(value))
end

local function describe_source(reference)
  return reference.from_env and "environment variable " .. reference.from_env
    or "file " .. reference.from_file
end

-- Returns the referenced text, or nil if the file or environment variable does not exist.
local function read_text(reference, path, read_file)
  if reference.from_env then
    return os.getenv(reference.from_env)
  end
  local text, err = read_file(reference.from_file)
  if not text and err.code ~= "not_found" then
    raise(path, "cannot read %s", err.message)
  end
  return text and text:gsub("\r?\n$", "")
end

local function convert(reference, path, text)
  local value = CONVERTERS[reference.type or "string"](text)
  if value == nil then
    raise(path, "the %s does not contain a %s", describe_source(reference), reference.type)
  end
  return value
end

-- If the setting at `keys` belongs to the program of a restricted job, returns that job and its keys.
local function find_restricted_job(config, keys)
  local job = config
  for i, key in ipairs(keys) do
    local is_restricted = job.nodes or job.labels or job.label
    if is_restricted and PROGRAM_SETTINGS[key] then
      return job, table.move(keys, 1, i - 1, 1, {})
    end
    job = job[key]
  end
end

local function as_table(value)
  return type(value) == "table" and value or {}
end

-- Applies the placement rules to settings that have not been validated yet. A node has the labels of the
-- cluster and those in the app's setting `nodes`.
local function may_run(job, config, node)
  local own = as_table(as_table(config.nodes)[node.id])
  if own.slots == 0 then
    return false
  end
  local configured = as_table(own.labels)
  local function has(label)
    return names.is_one_of(label, as_table(node.labels)) or names.is_one_of(label, configured)
  end
  if job.nodes and not names.is_one_of(node.id, as_table(job.nodes)) then
    return false
  end
  for _, label in ipairs(as_table(job.labels)) do
    if not has(label) then
      return false
    end
  end
  return not job.label or has(job.label)
end

--- Returns the references in a configuration. Raises an error if one is malformed.
function references.list(config)
  local list = {}
  replace(config, "config", function(reference)
    table.insert(list, reference)
    return reference
  end)
  return list
end

--- Like resolve(), for a tool that runs outside the cluster. Returns a copy in which a reference that has
--- neither a value nor a default is a placeholder, which mk.config does not check.
---@param opts { read_file: function?, checks_defaults: boolean? } Without `read_file`, no file or variable
--- is read.
---@return table config
---@return string[] unchecked A message for each unchecked value.
function references.substitute(config, opts)
  local resolved, unchecked = {}, {}
  config = replace(deep_copy(config), "config", function(reference, path, keys)
    local source = describe_source(reference)
    local entry = { keys = { table.unpack(keys) } }
    resolved[path] = entry
    local text = opts.read_file and read_text(reference, path, opts.read_file)
    if text then
      local value = convert(reference, path, text)
      if type(value) == "string" and value ~= "" then
        entry.source = source
      end
      return value
    end
    entry.is_placeholder = reference.default == nil
    entry.is_unchecked = entry.is_placeholder or not opts.checks_defaults
    if entry.is_unchecked then
      table.insert(unchecked, ("%s: the %s is not available"):format(path, source))
    end
    if entry.is_placeholder then
      return PLACEHOLDERS[reference.type] or "<" .. source .. ">"
    end
    return reference.default
  end)
  config[names.RESOLVED_SETTING] = next(resolved) and resolved
  table.sort(unchecked)
  return config, unchecked
end

--- Resolves all references in place. On failure, raises an error whose message never includes a resolved
--- value.
---@param read_file fun(path: string): string?, table? Behaves like mk.fs.read.
---@param describe_node (fun(): { id: string, labels: string[]? })? If given, a missing value is an error for
--- every job that may run on this node.
---@param app string? Name of the app, for conceal().
---@return table config
---@return string? secrets The settings that were read, such as "<config.token>", or nil if there are none.
function references.resolve(config, read_file, describe_node, app)
  if app then
    sources[app] = sources[app] or {}
  end
  local paths, missing, jobs, texts, resolved = {}, {}, {}, {}, {}
  replace(config, "config", function(reference, path, keys)
    local source = describe_source(reference)
    local text = read_text(reference, path, read_file)
    texts[source] = text or false
    if app then
      resolved[path] = { keys = { table.unpack(keys) } }
    end
    if not text and reference.default == nil then
      local job, job_keys = find_restricted_job(config, keys)
      local entry =
        { keys = job_keys, message = ("%s: the %s does not exist"):format(path, source) }
      if not job then
        error(entry.message, 0)
      end
      missing[#missing + 1], jobs[entry] = entry, job
      paths[#paths + 1] = "<" .. path .. ">" -- All nodes must agree on whether the app has secrets.
      return ""
    end
    if not text then
      return reference.default
    end
    local value = convert(reference, path, text)
    if app and type(value) == "string" and value ~= "" then
      sources[app][value], resolved[path].source = source, source
    end
    paths[#paths + 1] = "<" .. path .. ">"
    return value
  end)
  -- Placement is examined last, because it can contain references too.
  table.sort(missing, function(a, b)
    return a.message < b.message
  end)
  local node = missing[1] and describe_node and describe_node()
  for _, entry in ipairs(missing) do
    if node and may_run(jobs[entry], config, node) then
      error(entry.message, 0)
    end
  end
  config[names.MISSING_SETTING] = missing[1] and missing
  config[names.RESOLVED_SETTING] = next(resolved) and resolved
  if app then
    latest_texts[app] = texts
  end
  table.sort(paths)
  return config, paths[1] and table.concat(paths, ", ")
end

--- Returns the set of sources that two apps have last resolved to different texts.
function references.find_changed(old_app, new_app)
  local changed, old = {}, latest_texts[old_app] or {}
  for source, text in pairs(latest_texts[new_app] or {}) do
    if old[source] ~= nil and old[source] ~= text then
      changed[source] = true
    end
  end
  return changed
end

--- Makes each reference to a source in such a set compare unequal to its former self.
function references.mark_changed(config, changed)
  replace(config, "config", function(reference)
    reference.has_changed = changed[describe_source(reference)]
    return reference
  end)
end

--- Returns the strings that have come from references of the app, including those of earlier versions.
function references.list_values(app)
  return names.sorted_keys(sources[app] or {})
end

--- Replaces each string that came from a reference of the app with a placeholder such as "<file /etc/token>",
--- and returns the value. Tables are changed in place.
function references.conceal(app, value)
  local source = sources[app] and sources[app][value]
  if source then
    return "<" .. source .. ">"
  end
  if type(value) ~= "table" then
    return value
  end
  local secret_keys = {}
  for key, element in pairs(value) do
    value[key] = references.conceal(app, element)
    if references.conceal(app, key) ~= key then
      secret_keys[#secret_keys + 1] = key
    end
  end
  for _, key in ipairs(secret_keys) do
    value[references.conceal(app, key)], value[key] = value[key], nil
  end
  return value
end

--- Like conceal(), for the strings within a message.
function references.conceal_within(app, text)
  local secrets = names.sorted_keys(sources[app] or {})
  table.sort(secrets, function(a, b)
    return #a > #b
  end) -- One secret can contain another.
  for _, secret in ipairs(secrets) do
    text = text:gsub(secret:gsub("%p", "%%%0"), "<secret>")
  end
  return text
end

return references
