-- The main chunk of the app manager, a built-in app that runs on every node. See README.md.
local host = require "moonkeeper.apps.host"
local loop = require "moonkeeper.apps.loop"

if host.state().event_history then
  require "moonkeeper.history.recorder"
  require "moonkeeper.apps.saved_trace"
  require "moonkeeper.apps.failure_output"
end
require("moonkeeper.apps.kept_files").start()
require "moonkeeper.apps.operations"
require "moonkeeper.apps.revocations"
loop.spawn("hook positions", require "moonkeeper.apps.positions")
loop.spawn("local apps", require "moonkeeper.apps.local_apps")
loop.spawn("deployed apps", require "moonkeeper.apps.deployments")
loop.spawn("leadership", require "moonkeeper.apps.leadership")
