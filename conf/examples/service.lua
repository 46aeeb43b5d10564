-- Example configuration for bundled:service: an internal and an external address that move
-- together.
-- Units require systemd, so they are commented out. This example runs in a private network
-- namespace:
--
--   unshare --map-root-user --net sh
--   ip link set lo up
--   ip link add demo0 up type veth peer name demo1 && ip link set demo1 up
--   moonkeeper dev -c conf/examples/service.lua < /dev/null &
--   moonkeeper singletons list
--   ip address show
--
-- See scripts/service.md for the settings. `dev` overrides the IDs, addresses and directories. In
-- production, use the same `apps` on every node.
return {
  cluster = "demo",
  id = "n1",
  members = { { id = "n1", peer = "127.0.0.1:7118", client = "127.0.0.1:7117" } },
  data_dir = "data/n1",

  apps = {
    {
      script = "bundled:service",
      config = {
        services = {
          {
            name = "gateway",
            addresses = {
              { address = "192.0.2.100/24", interface = "demo0" },
              { address = "198.51.100.100/24", interface = "demo1" },
            },
            -- units = { "srv.mount", "nginx.service" },
            -- check = { http = "http://127.0.0.1/" },
            -- stop_ms = 10000, -- longest time for a clean stop, after which the units are killed
          },
        },
      },
    },
  },
}
