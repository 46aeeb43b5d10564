-- moonkeeper template: renders a template in the client, so that it can be tried before it is
-- deployed.
local cli = require "moonkeeper.cli"
local control_keys = require "moonkeeper.util.control_keys"
local deploy = require "moonkeeper.cli.apps.deploy"
local language = require "template.language"
local survey = require "moonkeeper.cli.survey"
local view = require "template.view"

local DEFAULT_READ_LEVEL <const> = nil
local STRICT <const> = true

-- Returns the template with this destination. The path is optional if there is only one template.
local function select_template(templates, path)
  if not path and #templates == 1 then
    return templates[1]
  end
  local paths = {}
  for i, spec in ipairs(templates) do
    if spec.destination == path then
      return spec
    end
    paths[i] = spec.destination
  end
  cli.usage_error("DESTINATION must be one of " .. table.concat(paths, ", "))
end

local function decode_json(text)
  local value, message = cli.json(text, { rounds_integers = true }) -- as on a node
  if not message then
    return cli.decode(value)
  end
end

-- Reads what template.render reads on a node. `node` is the node to render for, or nil for the
-- contacted one.
---@return template.Cluster
local function read_cluster(node)
  local revision = cli.query("kv", "compacted").index -- Only the revision of the reply matters.
  local cluster = survey.collect()
  if not cluster.leader then
    cli.fail("not_leader", "cannot render the template: there is no leader")
  end
  local members = {}
  local controls = {}
  local is_online = { [cluster.leader.id] = true }
  for _, peer in ipairs(cluster.leader.peers) do
    is_online[peer.id] = peer.online
  end
  if node and is_online[node] == nil then -- An offline member has the value false.
    cli.fail("not_found", node .. " is not a member")
  end
  for _, member in ipairs(cli.call "members") do
    if not member.invited then
      members[#members + 1] =
        { id = member.id, addr = member.peer, voter = member.voter, online = is_online[member.id] }
    end
  end
  local function list(prefix)
    return cli.list(prefix, DEFAULT_READ_LEVEL, revision)
  end
  for _, item in ipairs(list(control_keys.path("node", ""))) do
    controls[item.key] = item.value
  end
  return {
    leader = cluster.leader.id,
    members = members,
    node = node or cluster.contacted.id,
    read_range = function(prefix)
      return view.add_records(nil, list(prefix))
    end,
    read_control = function(name)
      return control_keys.read(controls[control_keys.path("node", name)])
    end,
    json = {
      encode = function(value)
        return cli.to_json(value, STRICT)
      end,
      decode = decode_json,
    },
  }
end

local function render(args, flags)
  local spec = select_template(deploy.read_settings("template", args[1]).templates, args[2])
  local text, message = language.compile(spec.template)(view.read(spec, read_cluster(flags.node)))
  if not text then
    cli.fail("rejected", ("cannot render %s: %s"):format(spec.destination, message))
  end
  if cli.output == "json" then
    return cli.print { destination = spec.destination, text = text }
  end
  cli.write_data(text)
end

return {
  synopsis = "template render ...",
  about = "Try the templates of bundled:template.",
  {
    name = "render",
    arguments = "FILE [DESTINATION]",
    summary = "print what a template would render",
    min = 1,
    max = 2,
    run = render,
    flags = { { "node", "ID", "node to render for (default: the contacted node)" } },
    about = "Render a template with the cluster's present state, without installing it. FILE returns the "
      .. "app's settings, and DESTINATION selects one of several templates. References are read on "
      .. "this host.",
  },
}
