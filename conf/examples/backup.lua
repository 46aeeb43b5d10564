-- Example configuration for bundled:backup. Writes a backup to /tmp every minute.
--
--   moonkeeper dev -c conf/examples/backup.lua
--   moonkeeper backup --verify /tmp/FILE
--
-- See scripts/backup.md for the settings. `dev` overrides the IDs, addresses and directories. In
-- production, use the same `apps` on every node.
return {
  cluster = "demo",
  id = "n1",
  members = { { id = "n1", peer = "127.0.0.1:7118", client = "127.0.0.1:7117" } },
  data_dir = "data/n1",

  apps = {
    {
      script = "bundled:backup",
      config = {
        directory = "/tmp",
        schedule = "* * * * *",
        keep = 3,
        -- argv = { "ssh", "store", "cat > backups/{name}" },
      },
    },
  },
}
