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

local function copy(fields)
  local result = {}
  for name, value in pairs(fields) do result[name] = value end
  return result
end

local function locate(path) return type(path) == "string" and core.request("locate_source", path) or path end

local function locate_script(script)
  if type(script) ~= "table" then return locate(script) end
  local located = copy(script)
  located.script = locate(script.script)
  if located.script ~= script.script and type(script.lua_path) == "string" then
    local directory = located.script:sub(1, -#script.script - 1)
    located.lua_path = script.lua_path:gsub("[^;]+", function(template)
      if not template:find "^/" then return template .. ";" .. directory .. template end
    end)
  end
  return located
end

--- Returns a copy of the options in which `scripts` are also looked for next to the test file. Invalid
--- options are left for the driver to reject.
function apps.locate_scripts(opts)
  if type(opts) ~= "table" or type(opts.scripts) ~= "table" or #opts.scripts == 0 then return opts end
  opts = copy(opts)
  opts.scripts = copy(opts.scripts)
  for i, script in ipairs(opts.scripts) do opts.scripts[i] = locate_script(script) end
  return opts
end

local function build_args(name, deployment)
  local encoded = core.msgpack.encode(deployment.bundle)
  return bundle.deploy_args(name, deployment.origin, encoded, deployment.trial_ms)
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
  local deployment = { origin = origin, trial_ms = opts.trial_ms }
  local ok, args = pcall(function()
    deployment.bundle = bundle.collect(fs, name, locate(origin), opts.config or {})
    return build_args(name, deployment)
  end)
  if not ok then expect.usage_error("deploy: " .. tostring(args)) end
  local source = core.request("cluster_prepare_deploy", c.number)
  local result, err = core.request("node_call", c.number, c:wait_leader().id, "load", { source })
  if result then result, err = c:propose(MACHINE, "deploy", args) end
  if not result then return nil, err end
  local version = result.version
  if not result.unchanged and opts.wait ~= false then
    version, err = apps.wait_rollout(c, name, ROLLOUT_TIMEOUT_MS + (opts.trial_ms or 0))
  end
  if version then c.deployed[name] = deployment end
  return version, err
end

-- Restarts a node's local apps, and deploys a new version of each deployed app with the same behavior. Waits
-- until the rollouts have ended. Other faults can make any of this fail, as they could for an operator.
function apps.redeploy(c, node)
  c:reload(node.id, { force = true })
  for name, deployment in pairs(c.deployed) do
    -- A deployment has no effect unless its bundle differs from the current one.
    local files, path = deployment.bundle.files, name .. "/redeployment.lua"
    files[path] = (files[path] or "") .. "\n"
    c:propose(MACHINE, "deploy", build_args(name, deployment))
    c:run_until(function()
      core.sleep(POLL_MS)
      local list = c:query(MACHINE, "list")
      return list and not (list[name] and list[name].rollout)
    end, ROLLOUT_TIMEOUT_MS + (deployment.trial_ms or 0), "the rollout of " .. name .. " did not end")
  end
end

function apps.rollback(c, name, version)
  c.deployed[name] = nil
  return c:propose(MACHINE, "rollback", { name = name, version = version })
end

function apps.remove(c, name)
  c.deployed[name] = nil
  return c:propose(MACHINE, "remove", { name = name })
end

return apps
