-- The cluster methods that deploy apps. They send the same commands as `moonkeeper apps`.
local core = require "moonkeeper.core"
local bundle = require "moonkeeper.apps.bundle"
local check = require "moonkeeper.test.check"
local expect = require "moonkeeper.test.expect"

local MACHINE, POLL_MS, ROLLOUT_TIMEOUT_MS = "mk.apps", 50, 120000

local apps, fs = {}, {}

function fs.read(path)
  local text, err = core.request("read_source", path)
  return text, err and err.message
end

function fs.list(path)
  local paths, err = core.request("list_lua_files", path)
  if err and err.code ~= "not_found" then error(err.message, 0) end
  return paths
end

local function build_args(name, origin, opts)
  local encoded = core.msgpack.encode(bundle.collect(fs, name, origin, opts.config or {}))
  return bundle.deploy_args(name, origin, encoded, opts.trial_ms)
end

function apps.wait_rollout(c, name, timeout_ms)
  local latest = c:run_until(function()
    local app = c:query(MACHINE, "history", { name = name })
    if app and not app.rollout then return app.versions[#app.versions] end
    core.sleep(POLL_MS)
  end, timeout_ms or ROLLOUT_TIMEOUT_MS, "the rollout of " .. name .. " did not end")
  if latest.failure then return nil, core.error("rejected", latest.failure) end
  return latest.version
end

function apps.deploy(c, name, origin, opts)
  if type(name) ~= "string" or type(origin) ~= "string" then
    expect.usage_error "deploy(name, source, opts): name and source must be strings"
  end
  opts = check.options("deploy", opts) or {}
  local ok, args = pcall(build_args, name, origin, opts)
  if not ok then expect.usage_error("deploy: " .. tostring(args)) end
  local source = core.request("cluster_prepare_deploy", c.number)
  local result, err = core.request("node_call", c.number, c:wait_leader().id, "load", { source })
  if result then result, err = c:propose(MACHINE, "deploy", args) end
  if not result then return nil, err end
  if result.unchanged or opts.wait == false then return result.version end
  return apps.wait_rollout(c, name, ROLLOUT_TIMEOUT_MS + (opts.trial_ms or 0))
end

function apps.rollback(c, name, version)
  return c:propose(MACHINE, "rollback", { name = name, version = version })
end

function apps.remove(c, name) return c:propose(MACHINE, "remove", { name = name }) end

return apps
