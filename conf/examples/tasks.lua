-- Example configuration for bundled:tasks. Start the cluster, then use a second terminal:
--
--   moonkeeper dev -c conf/examples/tasks.lua
--   moonkeeper tasks submit greet
--   moonkeeper labels add n2 gpu
--   moonkeeper tasks submit --labels gpu --exclusive -- sleep 5
--   moonkeeper tasks list
--
-- See scripts/tasks.md for the settings. `dev` overrides the IDs, addresses and directories. In
-- production, use the same `apps` on every node.
return {
  cluster = "demo",
  id = "n1",
  members = { { id = "n1", peer = "127.0.0.1:7118", client = "127.0.0.1:7117" } },
  data_dir = "data/n1",

  apps = {
    {
      script = "bundled:tasks",
      config = {
        slots = 2, -- per node
        nodes = { n3 = { slots = 4 } },
        kinds = {
          greet = { argv = { "echo", "hello from task {id}" } },
          nap = { argv = { "sleep", "20" }, retries = 2 }, -- rescheduled if its node fails
          third_time = { argv = { "sh", "-c", "[ $TASK_ATTEMPT -ge 3 ]" }, retries = 3 },
        },
      },
    },
  },
}
