-- Example configuration for bundled:vip. The nodes need CAP_NET_ADMIN and CAP_NET_RAW, so this
-- example runs in a private network namespace with an interface of its own:
--
--   unshare --map-root-user --net sh
--   ip link set lo up
--   ip link add demo0 up type veth peer name demo1 && ip link set demo1 up
--   moonkeeper dev -c conf/examples/vip.lua < /dev/null &
--   moonkeeper status
--   ip address show dev demo0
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
      script = "bundled:vip",
      config = {
        addresses = {
          {
            address = "192.0.2.100/24",
            interface = "demo0",
            check = { http = "http://127.0.0.1:7119/readyz" },
          },
          {
            address = "2001:db8::100/64",
            interface = "demo0",
            check = { argv = { "test", "!", "-e", "maintenance" } },
          },
        },
      },
    },
  },
}
