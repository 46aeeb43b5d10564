-- Example configuration for bundled:notify. Appends notifications to notify.jsonl. Start the
-- cluster, then trigger an event from a second terminal:
--
--   moonkeeper dev -c conf/examples/notify.lua
--   moonkeeper transfer
--   moonkeeper kv list notify/
--
-- See scripts/notify.md for the settings. `dev` overrides the IDs, addresses and directories. In
-- production, use the same `apps` on every node.
return {
  cluster = "demo",
  id = "n1",
  members = { { id = "n1", peer = "127.0.0.1:7118", client = "127.0.0.1:7117" } },
  data_dir = "data/n1",

  apps = {
    {
      script = "bundled:notify",
      config = {
        -- url = "https://chat.example/hooks/cluster",
        argv = { "sh", "-c", "cat >> notify.jsonl; echo >> notify.jsonl" },
        events = {
          "leader_elected",
          "quorum_lost",
          "quorum_regained",
          "member_added",
          "member_removed",
        },
        rate_limit = 10,
        window_ms = 60 * 1000,
      },
    },
  },
}
