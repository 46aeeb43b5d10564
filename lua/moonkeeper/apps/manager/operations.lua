-- Implements the RPC methods app_read, app_call, app_check, app_console, app_restart and hook_skip.
-- The node that received the request has validated it; see src/node/api/app_methods.c. A request
-- names its app in `app`. Its `text` is the name of the command or the hook, or the input for the
-- console.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local references = require "moonkeeper.deploy.references"
local restarts = require "moonkeeper.apps.manager.restarts"
local timer_keys = require "moonkeeper.apps.manager.timer_keys"

local function fail(code, message, ...)
  return nil, core.error(code, message:format(...))
end

local function fail_unknown_app(request)
  return fail("not_found", '%s runs no app named "%s"', core.info().id, request.app)
end

-- Calls a topic of an app. If its handler was canceled or killed, or has returned too much, it may
-- already have acted. Such a failure becomes the reply { error }, so that the request is audited
-- like a success.
local function ask_app(prefix, request, payload)
  local reply, err =
    core.cluster_call(core.info().id, prefix .. request.app, payload, request.timeout_ms)
  local may_have_acted = err and (err.code == "rejected" or err.code == "too_large")
  if may_have_acted then
    return { error = (err.message:gsub("^handler was ", "")) }
  end
  return reply, err
end

local methods = {} -- the RPC methods that address a running app, by name

-- Runs an operator command of an app. The secrets in the reply are concealed here and not in the
-- app, because the manager also knows the secrets of the app's earlier versions.
local function run_command(request, is_read)
  request.args = request.args or core.array {}
  request.is_read = is_read
  -- The whole request is also the payload that the app receives.
  local reply, err = ask_app(core.COMMANDS_PREFIX, request, request)
  if reply and reply.error then
    if request.is_check then -- A check has no effect, so there is nothing to audit.
      return fail("busy", "the app has not checked the command: %s", reply.error)
    end
    reply.error = core.mask_secrets(reply.error, references.list_values(request.app))
  end
  if reply and reply.is_concealed then
    reply.result = references.conceal(request.app, reply.result)
    reply.is_concealed = nil
  end
  if not err or err.code ~= "not_found" then
    return reply, err
  end
  -- A read without a name asks for the list of commands. An app without commands does not handle
  -- the topic.
  if is_read and request.text == "" then
    return { commands = core.array {} }
  end
  return fail("not_found", '%s has no command "%s"', request.app, request.text)
end

function methods.app_call(request)
  local is_read <const> = false
  return run_command(request, is_read)
end

function methods.app_read(request)
  local is_read <const> = true
  return run_command(request, is_read)
end

function methods.app_console(request)
  if host.state().app_console then
    return ask_app(host.CONSOLE_PREFIX, request, request.text)
  end
  return fail(
    "rejected",
    "the console is disabled on %s; see the setting app_console",
    core.info().id
  )
end

function methods.app_restart(request)
  timer_keys.end_backoffs(request.app)
  return restarts.request(request.app, request.is_fresh)
end

function methods.hook_skip(request)
  local hooks = host.skip_commit(request.app, request.text, request.index)
  if hooks == 0 and not host.app(request.app) then
    return fail_unknown_app(request)
  end
  host.notify() -- This wakes the loop that saves the positions.
  return { hooks = hooks }
end

-- app_check is not in `methods`, because its app need not exist yet.
core.handle(host.INSPECT_PREFIX .. "app_check", function(params)
  local dry_run = require "moonkeeper.apps.manager.dry_run"
  return dry_run(params[2])
end)

local function accepts_app(method_name, app)
  if app:find "%c" then
    return false
  end
  -- The report of the entries that a hook has missed outlasts its app, and hook_skip must still
  -- clear it.
  return method_name == "hook_skip" or host.app(app) ~= nil
end

for name, method in pairs(methods) do
  core.handle(host.INSPECT_PREFIX .. name, function(params)
    local request = params[2] -- params[1] is the ID of the addressed member.
    if not accepts_app(name, request.app) then
      return fail_unknown_app(request)
    end
    local reply, err = method(request)
    if reply then
      reply.node = core.info().id
    end
    return reply, err
  end)
end
