-- moonkeeper workers: a view of the singletons of the bundled script `worker`.
local script = require "moonkeeper.cli.script" "worker"
local View = require "moonkeeper.cli.singleton_view"

return View.new("worker", script):add_commands({
  synopsis = "workers list|stop|start|restart ...",
  about = "Manage the programs that the bundled worker script runs. To move a worker, run moonkeeper "
    .. "singletons move worker/NAME.",
}, script.PREFIX_FLAG)
