-- Example configuration for bundled:template. Each node keeps a file in /tmp up to date.
--
--   moonkeeper dev -c conf/examples/template.lua
--   moonkeeper kv set web/a 10.0.0.1:80
--   cat /tmp/moonkeeper-n1.conf
--
-- See scripts/template.md for the settings. `dev` overrides the IDs, addresses and directories. In
-- production, use the same `apps` on every node.
return {
  cluster = "demo",
  id = "n1",
  members = { { id = "n1", peer = "127.0.0.1:7118", client = "127.0.0.1:7117" } },
  data_dir = "data/n1",

  apps = {
    {
      script = "bundled:template",
      config = {
        templates = {
          {
            destination = "/tmp/moonkeeper-{node}.conf",
            prefixes = { "web/" },
            reload = { "wc", "-l", "{file}" },
            template = [=[
# The leader is <%= leader.id %>.
<% for _, server in ipairs(list "web/") do %>
server <%= server.name %> <%= server.value %>
<% end %>
]=],
          },
        },
      },
    },
  },
}
