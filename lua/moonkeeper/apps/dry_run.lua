-- Implements the RPC method app_check. The main chunk runs in a child process with the inert ports of
-- `moonkeeper lint`, so it can neither change anything nor block the script thread.
local account = require "moonkeeper.account"
local core = require "moonkeeper.core"
local exec = require "moonkeeper.exec"
local host = require "moonkeeper.apps.host"
local instance = require "moonkeeper.apps.instance"
local references = require "moonkeeper.apps.references"
local roster = require "moonkeeper.job.roster"

local SECRETS_OWNER = "dry run" -- cannot be the name of an app
local ERROR_BYTES_MAX = 8000
local OUTPUT_BYTES_MAX, OBSTACLES_MAX, FILTERS_MAX = 16 << 20, 100, 100

local function run_check(request, bundle)
  return exec.run({ "sh", "-c", 'exec "$MOONKEEPER_PROGRAM" lint --bundle' }, {
    stdin = core.msgpack.encode(bundle),
    timeout_ms = request.timeout_ms,
    max_bytes = OUTPUT_BYTES_MAX,
  })
end

-- An error can quote a part of a secret, so only its location leaves the node, unless a deployment would
-- publish it. A second check, which knows that the app has secrets, finds that out.
local function withhold(request, bundle, text)
  core.log("warn", "a dry run has failed", { name = request.app, err = text })
  bundle.has_secrets = true
  local published = text:find "^config: " and run_check(request, bundle)
  if published and published.stderr:find "^config: " then
    return published.stderr:sub(1, ERROR_BYTES_MAX)
  end
  local location = text:match "^config: [%w_.%[%]]+"
    or text:match "^[%w_./-]+%.lua:%d+"
    or "the app"
  return location .. ": the error is in the node's log, because it may contain a secret"
end

-- Returns { id, reason, nodes } for the work that this node finds it may not run anywhere. If `nodes` is not
-- empty, this host lacks the account, and the reason applies only if those nodes all agree.
local function list_obstacles(app, declared)
  local obstacles, previous = core.array {}, declared[1] and roster.fetch(app, true) or {}
  for _, work in ipairs(declared) do
    local permitted, reason = roster.list_permitted(work.title, work)
    if not reason and work.user and account.find_problem(work.user) then
      reason = roster.describe_missing_account(work.title, work.user)
    end
    if reason and previous[work.id] ~= "exempt" and #obstacles < OBSTACLES_MAX then
      local ids = core.array {}
      for i, member in ipairs(permitted) do
        ids[i] = member.id
      end
      obstacles[#obstacles + 1] =
        { id = work.id, reason = references.conceal_within(SECRETS_OWNER, reason), nodes = ids }
    end
    core.checkpoint()
  end
  return obstacles
end

-- Returns the filters of commit hooks that may leave the node, which excludes those made from a secret.
local function list_filters(declared)
  local filters = core.array {}
  for _, filter in ipairs(declared) do
    local text = filter.machine .. " " .. filter.cmd
    if #filters < FILTERS_MAX and references.conceal_within(SECRETS_OWNER, text) == text then
      filters[#filters + 1] = filter
    end
  end
  return filters
end

-- Returns what a main chunk can learn about this node and its cluster without waiting.
local function describe_environment()
  local info = core.info()
  return {
    node = info.id,
    addr = info.addr,
    cluster = info.cluster,
    election_ms = info.election_ms,
    stall_tolerance_ms = info.stall_tolerance_ms,
    memory_bytes = host.state().memory_bytes,
    status = core.status(),
    members = core.members(),
  }
end

local function find_error(request, reply)
  local bundle = assert(core.msgpack.decode(request.bundle))
  local ok, err, secrets =
    pcall(references.resolve, bundle.config, core.fs.read, instance.describe_node, SECRETS_OWNER)
  if not ok then
    return tostring(err)
  end
  reply.changed_sources = references.find_changed(request.app, SECRETS_OWNER)
  if not bundle.files then
    return nil
  end
  bundle.name = request.app
  for key, value in pairs(reply.environment) do
    bundle[key] = value
  end
  local result, run_error = run_check(request, bundle)
  if not result then
    return "cannot run the check: " .. run_error.message
  end
  if result.signal then
    return "the check was ended by the signal " .. result.signal
  end
  if result.code == 0 then
    local found = assert(core.msgpack.decode(result.stdout))
    reply.policy, reply.obstacles = found.policy, list_obstacles(request.app, found.work)
    reply.filters = list_filters(found.filters)
    return nil
  end
  local text = result.stderr:sub(1, ERROR_BYTES_MAX)
  return secrets and withhold(request, bundle, text) or text
end

--- Returns { error, policy, obstacles, filters, changed_sources, environment, is_disabled }. `policy` is
--- set if the running version can be reconfigured. If the app is not loaded, it describes the new version.
---@param request table If its bundle has no `files`, only the references are checked.
return function(request)
  if not host.state().deployed_apps then
    return { is_disabled = true }
  end
  local reply = { environment = describe_environment() }
  reply.error = find_error(request, reply)
  local app = host.app(request.app)
  if app then
    reply.policy = app.state == "running" and app.policy ~= "" and core.msgpack.decode(app.policy)
      or nil
  end
  return reply
end
