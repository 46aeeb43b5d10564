-- Example configuration for bundled:request. Start the cluster, then use a second terminal:
--
--   moonkeeper dev -c conf/examples/request.lua
--   curl -X POST -d hello 'http://127.0.0.1:7129/req?age=1'
--   moonkeeper kv list request/
--
-- See scripts/request.md for the settings. `dev` overrides the IDs, addresses and directories. In
-- production, use the same `apps` on every node.
return {
  cluster = "demo",
  id = "n1",
  members = { { id = "n1", peer = "127.0.0.1:7118", client = "127.0.0.1:7117" } },
  http = "127.0.0.1:7119",
  data_dir = "data/n1",

  apps = {
    { script = "bundled:request", config = { path = "/req", timeout_ms = 2000, keep = 1000 } },
  },
}
