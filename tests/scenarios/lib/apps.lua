-- Runs a scenario once with a local app and once with a deployed app. A local app starts before the
-- first election, and a deployed app only after its node has caught up, so hooks must be tested in
-- both ways.
local t = require "moonkeeper.test"

local apps = {}

local Local, Deployed = { kind = "local" }, { kind = "deployed" }

local function scripts_of(script, config)
  return { { script = script, config = config } }
end

-- Creates a stopped cluster that will run the script.
function Local.cluster(options, script, config)
  options.scripts = scripts_of(script, config)
  return t.cluster(options)
end

function Deployed.cluster(options)
  return t.cluster(options)
end

-- Replaces the app on all nodes.
function Local.update(c, script, config, outcome)
  for id = 1, c.n do
    t.eq(
      t.ok(c:reload(id, { scripts = scripts_of(script, config) }))[1].outcome,
      outcome or "reloaded"
    )
  end
end

function Deployed.update(c, script, config)
  t.ok(c:deploy(script:match "([%w_]+)%.lua$", script, { config = config, trial_ms = 0 }))
end

function Local.install() end

Deployed.install = Deployed.update

local function new_app(way, script)
  local app = { kind = way.kind }
  function app.start(options, config, prepare)
    local c = way.cluster(options, script, config)
    if prepare then
      prepare(c)
    end
    c:start()
    c:wait_leader()
    way.install(c, script, config)
    return c
  end
  function app.update(c, config)
    way.update(c, script, config)
  end
  function app.reconfigure(c, config)
    way.update(c, script, config, "reconfigured")
  end
  return app
end

-- Like t.it, but calls fn(app, mode) in two tests. `app` has these members:
--   kind                               "local" or "deployed"
--   start(options, config, prepare?)   returns a running cluster; calls prepare(c) before starting
--                                      it
--   update(c, config)                  reloads or redeploys the script with a new configuration
--   reconfigure(c, config)             likewise, for a configuration that the script applies in
--                                      place
function apps.it(name, script, fn, test_options)
  for _, way in ipairs { Local, Deployed } do
    t.it(("%s (%s app)"):format(name, way.kind), function(mode)
      fn(new_app(way, script), mode)
    end, test_options)
  end
end

-- Returns the `app` of apps.it() for a test that applies only to deployed apps.
function apps.deployed(script)
  return new_app(Deployed, script)
end

-- Likewise for local apps.
function apps.configured(script)
  return new_app(Local, script)
end

return apps
