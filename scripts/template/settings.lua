-- The settings of bundled:template. Templates with the same account, and the same `unit` or
-- `reload`, form one service. A template with neither is a separate service.
local mk = require "moonkeeper"
local language = require "template.language"

local job = mk.unstable.job

local PATH_BYTES_MAX = 240 -- The names of the hidden files are longer.
local NAME_BYTES_MAX = 255

---@class template.Spec An element of the setting `templates`; see scripts/template.md.
---@field destination string
---@field template string
---@field prefixes string[]?
---@field vars table?
---@field mode string?
---@field owner string?
---@field group string?
---@field check string[]?
---@field reload string[]?
---@field unit string?
---@field serial boolean
---@field delay_ms integer
---@field timeout_ms integer
---@field user string?
---@field nodes string[]?
---@field labels string[]?

---@class template.Definition The settings of a service.
---@field templates template.Spec[]
---@field has_secret table<string, boolean> By destination, whether the template can see a referenced value.
---@field user string?
---@field unit string?
---@field reload string[]? The command for those of its templates that have only `unit`.
---@field delay_ms integer Minimum of its templates.
---@field timeout_ms integer Maximum of its templates.

local settings = {}

local function check_path(path)
  local has_bad_component = (path .. "/"):find "/%.?%.?/" -- empty, "." or ".."
  if not path:find "^/[^%c]+$" or has_bad_component then
    return "must be the absolute path of a file, without . or .. components"
  end
end

local function check_mode(mode)
  if not mode:find "^0?[0-7][0-7][0-7]$" then
    return 'must be a string of octal digits, such as "0640"'
  end
end

local function check_owner(name)
  if not name:find "^[%w_][%w_.@-]*$" then
    return 'must be a name or a numeric ID, such as "www-data" or "33"'
  end
end

local function check_unit(unit)
  if not unit:find "^[%w_][%w:_.\\@-]*$" then
    return 'must be the name of a systemd unit, such as "nginx.service"'
  end
end

local function check_syntax(source)
  local _, message = language.compile(source)
  return message
end

local function check_names_file(argv)
  if not table.concat(argv, " "):find "{file}" then
    return "must contain {file}, because it runs before the destination changes; or run it as part of reload"
  end
end

local FIELDS = job.fields({
  destination = { type = "string", required = true, max = PATH_BYTES_MAX, check = check_path },
  template = { type = "string", required = true, check = check_syntax },
  prefixes = { type = "table", unique = true, items = { type = "string" } },
  vars = { type = "table" },
  mode = { type = "string", check = check_mode },
  owner = { type = "string", max = NAME_BYTES_MAX, check = check_owner },
  group = { type = "string", max = NAME_BYTES_MAX, check = check_owner },
  check = { type = "table", min = 1, items = { type = "string" }, check = check_names_file },
  reload = { type = "table", min = 1, items = { type = "string" } },
  unit = { type = "string", max = NAME_BYTES_MAX, check = check_unit },
  serial = { type = "boolean", default = false },
  delay_ms = { type = "integer", min = 0, default = 1000 },
  timeout_ms = job.setting("timeout_ms", 30000),
}, { "user", "nodes", "labels" })

--- Validates and returns the app's configuration.
function settings.declare()
  return mk.config.declare({
    templates = {
      type = "table",
      required = true,
      min = 1,
      unique = "destination",
      items = { type = "table", fields = FIELDS },
    },
  }, {
    local_settings = {
      "templates.*.template",
      "templates.*.vars",
      "templates.*.check",
      "templates.*.reload",
    },
  })
end

--- Returns the hosts of a template. It omits `user`, because a missing account is a failure of the
--- host.
---@return mk.Placement
function settings.placement(spec)
  return { nodes = spec.nodes, labels = spec.labels }
end

-- Returns a string that is equal for the templates of one service.
local function identify(spec)
  if spec.unit then
    local name = spec.unit:gsub("%.service$", "")
    return mk.msgpack.encode { user = spec.user, unit = name }
  elseif spec.reload then
    return mk.msgpack.encode { user = spec.user, reload = spec.reload }
  end
  return spec.destination
end

-- Returns true if the template at this position can see a value that the configuration takes from a
-- reference to a file or a variable.
local function has_secret(config, position)
  local has_reference = mk.unstable.config.has_reference
  return has_reference(config, { "templates", position, "vars" })
    or has_reference(config, { "templates", position, "template" })
end

--- Groups the templates into services.
---@return template.Definition[]
function settings.list_services(config)
  -- If a template has both `unit` and `reload`, other templates with only that `reload` belong to
  -- the same unit. `aliases` maps their identity to the unit's identity.
  local aliases = {}
  for _, spec in ipairs(config.templates) do
    if spec.unit and spec.reload then
      aliases[identify { user = spec.user, reload = spec.reload }] = identify(spec)
    end
  end
  local definitions = {}
  local by_id = {}
  for position, spec in ipairs(config.templates) do
    local id = aliases[identify(spec)] or identify(spec)
    if not by_id[id] then
      by_id[id] = {
        templates = {},
        has_secret = {},
        user = spec.user,
        delay_ms = spec.delay_ms,
        timeout_ms = spec.timeout_ms,
      }
      table.insert(definitions, by_id[id])
    end
    local definition = by_id[id]
    table.insert(definition.templates, spec)
    definition.has_secret[spec.destination] = has_secret(config, position)
    definition.unit = definition.unit or spec.unit
    definition.reload = definition.reload or spec.reload
    definition.delay_ms = math.min(definition.delay_ms, spec.delay_ms)
    definition.timeout_ms = math.max(definition.timeout_ms, spec.timeout_ms)
  end
  return definitions
end

return settings
