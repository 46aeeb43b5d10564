-- Implements the RPC method app_check. The main chunk runs in a child process with the stub ports of
-- `moonkeeper lint`, so it can neither change anything nor block the script thread.
local core = require "moonkeeper.core"
local exec = require "moonkeeper.exec"
local host = require "moonkeeper.apps.host"
local instance = require "moonkeeper.apps.instance"
local references = require "moonkeeper.apps.references"

local SECRETS_OWNER = "dry run" -- cannot be the name of an app
local ERROR_BYTES_MAX = 8000

local function find_error(request)
  local bundle = assert(core.msgpack.decode(request.bundle))
  local ok, err =
    pcall(references.resolve, bundle.config, core.fs.read, instance.describe_node, SECRETS_OWNER)
  if not ok then return tostring(err) end
  if not bundle.files then return nil end
  bundle.name, bundle.node, bundle.cluster = request.app, core.info().id, core.info().cluster
  local result, run_error = exec.run({ "sh", "-c", 'exec "$MOONKEEPER_PROGRAM" lint --bundle' },
    { stdin = core.msgpack.encode(bundle), timeout_ms = request.timeout_ms })
  if not result then return "cannot run the check: " .. run_error.message end
  if result.signal then return "the check was ended by the signal " .. result.signal end
  if result.code == 0 then return nil end
  return references.conceal_within(SECRETS_OWNER, result.stdout .. result.stderr):sub(1, ERROR_BYTES_MAX)
end

--- Returns { error, policy, is_disabled }. `policy` is set if the running version can be reconfigured.
---@param request table If its bundle has no `files`, only the references are checked.
return function(request)
  if not host.state().deployed_apps then return { is_disabled = true } end
  local reply, app = { error = find_error(request) }, host.app(request.app)
  if app and app.state == "running" and app.policy ~= "" then
    reply.policy = core.msgpack.decode(app.policy)
  end
  return reply
end
