-- moonkeeper undrain: lets a drained node take work again.
local cli = require "moonkeeper.cli"
local control = require "moonkeeper.cli.control"
local drain = require "moonkeeper.job.drain"

local function run(args)
  local id = args[1]
  local record = control.get("node", id .. "/drain")
  local was_draining = record ~= nil and record.state ~= nil
  if was_draining then -- The node need not be a member: it may have been removed after the drain.
    control.set("node", id .. "/drain", drain.record(id, false))
  else
    control.require_member("undrain", id)
  end
  if cli.output == "json" then return cli.print { node = id, was_draining = was_draining } end
  cli.printf(was_draining and "%s takes work again" or "%s was not draining", id)
end

return {
  synopsis = "undrain NODE", min = 1, run = run,
  about = "Let NODE take work again after moonkeeper drain. Running work does not move back, unless a "
    .. "singleton prefers the node.",
}
