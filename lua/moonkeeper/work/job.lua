-- Shared code for scripts that run jobs. The bundled cron, worker and tasks scripts and
-- mk.singleton are built on it, so each setting has the same meaning everywhere.
--
-- The other modules of this directory:
--
--   program        settings of a job's program, starting it, and describing its exit
--   containers     warnings about programs whose work outlives them
--   files          file access under a job's account
--   checked_file   private files that survive damage
--   slots          waiting for a process slot
--   accounts       the accounts that each host allows
--   claims         names that only one app may use
--   registry       the work that an app defines, and how it decides a trial
--   stability      whether failing work gets anywhere
--   drain          whether a draining node can be stopped
--
-- Work that finishes runs in a queue (moonkeeper.queue). Work that does not is a singleton.
local budget = require "moonkeeper.api.lease.budget"
local backoff = require "moonkeeper.util.backoff"
local core = require "moonkeeper.core"
local defaults = require "moonkeeper.api.lease.defaults"
local nodes = require "moonkeeper.api.cluster.nodes"
local program = require "moonkeeper.work.program"
local retry_while_busy = require "moonkeeper.util.retry_while_busy"

local PROCESS_ID_DIGITS = 16
local RENEWALS_PER_LEASE = 8

local job = {}

-- The settings that every job can have: its program's settings, and the settings that select its
-- nodes.
local shared_fields = {}
for _, fields in ipairs { program.FIELDS, nodes.FIELDS } do
  for name, rule in pairs(fields) do
    shared_fields[name] = rule
  end
end

-- The settings that apply to only some kinds of jobs, or to a whole app.
local OPTIONAL_FIELDS = {
  timeout_ms = { type = "integer", min = 1 },
  overdue_ms = { type = "integer", min = 1000 },
  retries = { type = "integer", min = 0, default = 0 },
  stall_tolerance_ms = defaults.TOLERANCE_RULE,
  lease_ms = { type = "integer", min = 1000 },
  output_bytes = { type = "integer", min = 1 << 20, default = 128 << 20 },
  stop_ms = { type = "integer", min = 0, default = 5000 },
  cleanup = { type = "table", min = 1, items = { type = "string" } },
  cleanup_timeout_ms = { type = "integer", min = 100, max = 600000, default = 5000 },
  finish_ms = { type = "integer", min = 0, default = 30000 },
  history_bytes = { type = "integer", min = 4096, default = 16 << 20 },
  failed_history = { type = "integer", min = 1, default = 10000 },
  failed_history_bytes = { type = "integer", min = 4096, default = 8 << 20 },
  move_after_ms = { type = "integer", min = 0, default = budget.OUTAGE_MS },
  retry_ms = { type = "integer", min = 0, default = 1000 },
  retry_max_ms = { type = "integer", min = 0 },
  backoff = { type = "string", one_of = { "constant", "exponential" }, default = "exponential" },
  requeue = { type = "boolean", default = true },
  exclusive = { type = "boolean" },
  leader = {
    type = "string",
    one_of = { "prefer", "equal", "overflow", "avoid" },
    default = "overflow",
  },
  priority = { type = "integer", min = -1000, max = 1000, default = 0 },
  concurrency = { type = "integer", min = 1 },
  max_queued = { type = "integer", min = 1 },
  postpone_code = { type = "integer", min = 1, max = 255 },
  fail_code = { type = "integer", min = 1, max = 255 },
  -- With this setting, a job needs its references only where it may run. Elsewhere, mk.config sets
  -- it to the reason why one is missing.
  missing_secret = { type = "string" },
}

-- Raises an error at the caller of job.setting() or job.fields().
local function reject_setting(name)
  error(("'%s' is not a shared job setting"):format(name), 3)
end

-- Returns the rule of an optional setting. A second argument, even nil, replaces its default.
function job.setting(name, ...)
  if not OPTIONAL_FIELDS[name] then
    reject_setting(name)
  end
  local rule = {}
  for attribute, value in pairs(OPTIONAL_FIELDS[name]) do
    rule[attribute] = value
  end
  if select("#", ...) > 0 then
    rule.default = ...
  end
  return rule
end

-- Returns an error message if the other settings of a cron job or a task kind do not permit its
-- `cleanup`.
local function find_cleanup_error(settings)
  if not settings.cleanup then
    return nil
  end
  if not settings.argv then
    return "cleanup requires argv"
  end
  if settings.exclusive == false then
    return "work with cleanup is always exclusive; remove exclusive = false"
  end
end

-- Returns an error message if the exit codes of a task kind cannot have their effect.
local function find_exit_code_error(settings)
  for _, name in ipairs { "postpone_code", "fail_code" } do
    if settings[name] and not settings.argv then
      return ("%s requires argv; a function calls run:%s"):format(name, name:match "^%l+")
    end
    if settings[name] and settings.overlap then
      return name .. " is a setting of tasks, and not of cron jobs"
    end
  end
  if settings.fail_code and settings.fail_code == settings.postpone_code then
    return "postpone_code and fail_code must differ"
  end
end

-- Returns an error message if the settings of a cron job or a task kind contradict each other.
function job.find_conflict(settings)
  return find_cleanup_error(settings)
    or find_exit_code_error(settings)
    or defaults.find_tolerance_error(settings)
end

-- Resolves a name such as "thumbnails.make" to a function. Returns nil and a message on failure.
-- The optional `directory` is added to package.path, and stays there.
function job.load_handler(handler, directory)
  local pattern = directory and directory .. "/?.lua;"
  if pattern and not package.path:find(pattern, 1, true) then
    package.path = pattern .. package.path
  end
  local module, name = handler:match "^(.+)%.([%a_][%w_]*)$"
  local ok, loaded = pcall(require, module or handler)
  if not ok then
    return nil, ("cannot load handler %s: %s"):format(handler, tostring(loaded))
  end
  local fn = type(loaded) == "table" and loaded[name]
  if type(fn) == "function" then
    return fn
  end
  return nil, ("cannot load handler %s: no such function"):format(handler)
end

-- Returns a schema with the shared settings and the script's own, which take precedence. `selected`
-- lists the names of the shared settings to include, by default all.
function job.fields(own, selected)
  local fields = {}
  if selected then
    for _, name in ipairs(selected) do
      if not shared_fields[name] then
        reject_setting(name)
      end
      fields[name] = shared_fields[name]
    end
  else
    for name, rule in pairs(shared_fields) do
      fields[name] = rule
    end
  end
  for name, rule in pairs(own) do
    fields[name] = rule
  end
  return fields
end

-- Returns the TTL and the renewal interval of a lease that survives an outage of lease_ms. Only a
-- stop after a failed renewal must fit in the TTL. That stop is limited to lease_ms, because a long
-- TTL delays failover. `grace_ms` is the time that the work needs to stop. With a lease_ms of 8 s
-- and a grace_ms of 6 s, the TTL is 14 s plus a margin for clock drift, and the lease is renewed
-- every second.
-- With `cleanup_ms`, the TTL also has room for a cleanup command with that timeout.
function job.lease_timing(lease_ms, grace_ms, cleanup_ms)
  local stop_ms = math.min(grace_ms, lease_ms)
  local renew_ms = lease_ms // RENEWALS_PER_LEASE
  if not cleanup_ms then
    return budget.add_drift_allowance(lease_ms + stop_ms), renew_ms
  end
  local terms = defaults.fit {
    renew_ms = renew_ms,
    grace_ms = stop_ms,
    cleanup_ms = cleanup_ms,
    outage_ms = lease_ms - renew_ms, -- lease_ms counts from the last renewal.
  }
  return terms.ttl_ms, renew_ms
end

job.backoff_ms = backoff.delay_ms

local process_id

-- Returns a string that identifies this node process in all apps and across reloads.
function job.process_id()
  if not process_id then
    local exit_hash = assert(retry_while_busy(core.request, "exit_hash"))
    process_id = exit_hash:sub(1, PROCESS_ID_DIGITS)
  end
  return process_id
end

return job
