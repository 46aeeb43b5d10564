-- Example configuration for bundled:cron. Run these commands in separate terminals:
--
--   moonkeeper dev -c conf/examples/cron.lua
--   moonkeeper cron list
--
-- See scripts/cron.md for the settings. `dev` overrides the IDs, addresses and directories. In
-- production, use the same `apps` on every node.
return {
  cluster = "demo",
  id = "n1",
  members = { { id = "n1", peer = "127.0.0.1:7118", client = "127.0.0.1:7117" } },
  data_dir = "data/n1",

  apps = {
    {
      script = "bundled:cron",
      config = {
        jobs = {
          { name = "hello", schedule = "* * * * *", argv = { "echo", "hello from {slot}" } },
          {
            name = "backup",
            schedule = "30 2 * * *",
            tz = "Europe/Berlin",
            argv = { "sh", "-c", "echo backing up; sleep 20" },
            timeout_ms = 3600 * 1000,
            retries = 2,
            retry_ms = 60 * 1000,
          },
          { name = "report", schedule = "0 8 * * mon-fri", argv = { "date" }, missed = "skip" },
        },
      },
    },
  },
}
