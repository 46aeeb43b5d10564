-- moonkeeper undrain: lets a drained node take work again.
local cli = require "moonkeeper.cli"
local control = require "moonkeeper.cli.control"
local drain = require "moonkeeper.work.drain"

local NOT_DRAINING <const> = false

local function run(args)
  local id = control.read_node(args[1])
  local record = control.get("node", id .. "/drain")
  local was_draining = record ~= nil and record.state ~= nil
  if was_draining then -- The node need not be a member: it may have been removed after the drain.
    control.set("node", id .. "/drain", drain.record(id, NOT_DRAINING))
  else
    control.require_member("undrain", id)
  end
  cli.confirm(
    { node = id, was_draining = was_draining, changed = was_draining },
    was_draining and "%s takes work again" or "%s was not draining",
    id
  )
end

return {
  synopsis = "undrain [NODE]",
  max = 1,
  run = run,
  about = "Let NODE take work again after moonkeeper drain. Running work does not move back, unless a "
    .. "singleton prefers the node. NODE defaults to the node on this host.",
}
