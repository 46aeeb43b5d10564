-- The main chunk of the app manager, a built-in app that runs on every node. See README.md.
local host = require "moonkeeper.apps.host"
local loop = require "moonkeeper.apps.loop"

if host.state().event_history then
  require "moonkeeper.apps.history.recorder"
  require "moonkeeper.apps.manager.saved_trace"
  require "moonkeeper.apps.manager.failure_output"
end
require("moonkeeper.apps.manager.kept_files").start()
require "moonkeeper.apps.leadership.requests"
require "moonkeeper.apps.manager.operations"
require "moonkeeper.apps.manager.revocations"
loop.spawn("hook positions", require "moonkeeper.apps.manager.positions")
loop.spawn("local apps", require "moonkeeper.apps.manager.local_apps")
loop.spawn("deployed apps", require "moonkeeper.apps.manager.deployments")
loop.spawn("member removals", require "moonkeeper.apps.manager.removals")
loop.spawn("leadership", require "moonkeeper.apps.leadership")
