-- Example configuration for bundled:etcd. Start the cluster, then use a second terminal:
--
--   moonkeeper dev -c conf/examples/etcd.lua
--   etcdctl --endpoints 127.0.0.1:7119 put foo bar
--   moonkeeper kv get foo
--
-- See scripts/etcd.md for the differences from etcd. `dev` overrides the IDs, addresses and
-- directories. In production, use the same `apps` on every node.
return {
  cluster = "demo",
  id = "n1",
  members = { { id = "n1", peer = "127.0.0.1:7118", client = "127.0.0.1:7117" } },
  http = "127.0.0.1:7119",
  data_dir = "data/n1",

  apps = { { script = "bundled:etcd" } },
}
