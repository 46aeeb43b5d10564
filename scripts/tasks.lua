-- tasks: a queue of programs and Lua functions that is defined by settings. See scripts/tasks.md.
--
-- mk.queue does the work. This script translates the settings. The `moonkeeper tasks` subcommands,
-- which run in the client, are in tasks.commands.
local mk = require "moonkeeper"

-- setting(name, default?) returns the schema rule of a setting that several bundled scripts share.
local setting = mk.unstable.job.setting

local NO_KIND = "(none)" -- the kind of the tasks that are submitted with only a command
local KIND_BYTES_MAX = 128
-- The settings that are passed to the queue as they are.
local SHARED_WITH_QUEUE = {
  "stop_ms",
  "finish_ms",
  "move_after_ms",
  "history",
  "history_bytes",
  "failed_history",
  "failed_history_bytes",
  "output_bytes",
}

local kind_fields = mk.unstable.job.fields {
  argv = { type = "table", min = 1, items = { type = "string" } },
  handler = { type = "string" },
  -- These four have no default here, because they default to the app's settings of the same names.
  retry_ms = setting("retry_ms", nil),
  leader = setting("leader", nil),
  stall_tolerance_ms = setting("stall_tolerance_ms", nil),
  lease_ms = setting("lease_ms", nil),
}
for _, name in ipairs {
  "cleanup",
  "cleanup_timeout_ms",
  "exclusive",
  "retries",
  "retry_max_ms",
  "backoff",
  "requeue",
  "timeout_ms",
  "priority",
  "concurrency",
  "max_queued",
  "postpone_code",
  "fail_code",
  "overdue_ms",
  "missing_secret",
} do
  kind_fields[name] = setting(name)
end

local schema = {
  prefix = {
    type = "string",
    min = 1,
    max = 100,
    default = "tasks",
    check = function(prefix)
      -- Nodes protect the keys with this prefix, so no other app uses them.
      if not prefix:find "^tasks" then
        return 'must begin with "tasks"'
      end
    end,
  },
  slots = { type = "integer", min = 1, default = 4 },
  nodes = {
    type = "table",
    default = {},
    values = {
      type = "table",
      fields = {
        slots = { type = "integer", min = 0 },
      },
    },
  },
  kinds = {
    type = "table",
    default = {},
    values = { type = "table", fields = kind_fields, check = mk.unstable.job.find_conflict },
  },
  handlers_dir = { type = "string" },
  retry_ms = setting "retry_ms",
  leader = setting "leader",
  stall_tolerance_ms = setting "stall_tolerance_ms",
  lease_ms = setting "lease_ms",
  history = { type = "integer", min = 0, max = 10000, default = 1000 },
}
for _, name in ipairs(SHARED_WITH_QUEUE) do
  schema[name] = schema[name] or setting(name) -- `history` has its own rule above.
end

local settings = mk.config.declare(schema, {
  local_settings = {
    "kinds.*.argv",
    "kinds.*.cleanup",
    "kinds.*.env",
    "kinds.*.cwd",
    "kinds.*.timeout_ms",
    "kinds.*.stop_ms",
    "slots",
    "nodes.*.slots",
    "stop_ms",
    "finish_ms",
    "output_bytes",
    "handlers_dir",
  },
})

mk.unstable.job.claim(function()
  local remedy = "Add the kinds to the settings of that app, or give this one a different prefix, as in "
    .. 'prefix = "tasks-%s"'
  return {
    { title = ('the queue "%s"'):format(settings.prefix), remedy = remedy:format(mk.info().app) },
  }
end)

local queue = mk.queue(settings.prefix)
local definitions = {} -- by kind; false for a removed one

-- Returns the definition for the settings of a kind. Raises an error if they are invalid.
local function build_definition(new, name, kind)
  local function reject(text)
    mk.unstable.config.reject(("kinds.%s%s"):format(name, text))
  end
  if #name > KIND_BYTES_MAX or not name:find "^%C+$" then
    reject((": a name must have 1 to %d bytes and no control characters"):format(KIND_BYTES_MAX))
  end
  if (kind.argv == nil) == (kind.handler == nil) then
    reject " must have either argv or handler"
  end
  if kind.handler and kind.user then
    reject ".user requires argv instead of handler"
  end
  local definition = {}
  for field, value in pairs(kind) do
    definition[field] = value
  end
  if kind.handler then
    local fn, err = mk.unstable.job.load_handler(kind.handler, new.handlers_dir)
    if not fn then
      reject(".handler: " .. err)
    end
    definition.handler = nil
    definition.run = fn
  end
  return definition
end

-- Applies the settings to the queue. All kinds are checked before any is changed. Running tasks are
-- not affected.
local function apply(new)
  local conflict = mk.unstable.lease.defaults.find_tolerance_error(new)
  if conflict then
    mk.unstable.config.reject(conflict)
  end
  local wanted = { [NO_KIND] = {} }
  for name, kind in pairs(new.kinds) do
    wanted[name] = build_definition(new, name, kind)
  end
  local node = new.nodes[mk.info().id] or {}
  local options = { slots = node.slots or new.slots }
  for _, name in ipairs(SHARED_WITH_QUEUE) do
    options[name] = new[name]
  end
  queue:configure(options)
  for _, definition in pairs(wanted) do
    definition.retry_ms = definition.retry_ms or new.retry_ms
    definition.leader = definition.leader or new.leader
    -- These two settings are alternatives, so a kind that has either one inherits neither.
    if not definition.lease_ms and not definition.stall_tolerance_ms then
      definition.lease_ms = new.lease_ms
      definition.stall_tolerance_ms = new.stall_tolerance_ms
    end
  end
  for name in pairs(definitions) do
    if not wanted[name] then
      wanted[name] = false -- removes the kind
    end
  end
  queue:define(wanted)
  definitions = wanted
end

apply(settings)
mk.unstable.config.on_list_change("kinds", nil, apply, {
  updates = true,
  fixed = { "prefix", "handlers_dir" },
})
