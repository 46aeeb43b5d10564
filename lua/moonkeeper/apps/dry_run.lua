-- Implements the RPC method app_check. The main chunk runs in a child process with the inert ports of
-- `moonkeeper lint`, so it can neither change anything nor block the script thread.
local core = require "moonkeeper.core"
local exec = require "moonkeeper.exec"
local host = require "moonkeeper.apps.host"
local instance = require "moonkeeper.apps.instance"
local references = require "moonkeeper.apps.references"

local SECRETS_OWNER = "dry run" -- cannot be the name of an app
local ERROR_BYTES_MAX = 8000

-- An error can quote a part of a secret, so only its location leaves the node. The names of settings are
-- safe.
local function withhold(app, text)
  core.log("warn", "a dry run has failed", { name = app, err = text })
  local harmless = text:match "config: unknown key [^\n]*"
    or text:match "config: [^\n]* cannot be a reference, because[^\n]*"
  if harmless then return references.conceal_within(SECRETS_OWNER, harmless) end
  local location = text:match "^config: [%w_.%[%]]+" or text:match "^[%w_./-]+%.lua:%d+" or "the app"
  return location .. ": the error is in the node's log, because it may contain a secret"
end

local function find_error(request, reply)
  local bundle = assert(core.msgpack.decode(request.bundle))
  local ok, err, secrets =
    pcall(references.resolve, bundle.config, core.fs.read, instance.describe_node, SECRETS_OWNER)
  if not ok then return tostring(err) end
  reply.changed_sources = references.find_changed(request.app, SECRETS_OWNER)
  if not bundle.files then return nil end
  bundle.name, bundle.node, bundle.cluster = request.app, core.info().id, core.info().cluster
  bundle.memory_bytes = host.state().memory_bytes
  local result, run_error = exec.run({ "sh", "-c", 'exec "$MOONKEEPER_PROGRAM" lint --bundle' },
    { stdin = core.msgpack.encode(bundle), timeout_ms = request.timeout_ms })
  if not result then return "cannot run the check: " .. run_error.message end
  if result.signal then return "the check was ended by the signal " .. result.signal end
  if result.code == 0 then
    reply.policy = result.stdout ~= "" and core.msgpack.decode(result.stdout) or nil
    return nil
  end
  local text = result.stderr:sub(1, ERROR_BYTES_MAX)
  return secrets and withhold(request.app, text) or text
end

--- Returns { error, policy, changed_sources, is_disabled }. `policy` is set if the running version can be
--- reconfigured. If the app is not loaded, it describes the new version.
---@param request table If its bundle has no `files`, only the references are checked.
return function(request)
  if not host.state().deployed_apps then return { is_disabled = true } end
  local reply = {}
  reply.error = find_error(request, reply)
  local app = host.app(request.app)
  if app then
    reply.policy = app.state == "running" and app.policy ~= "" and core.msgpack.decode(app.policy) or nil
  end
  return reply
end
