-- Settings of bundled:worker. The indexer waits for a key that the database sets. `exec` lets each
-- program receive the stop signal.
--
--   $ moonkeeper dev
--   $ moonkeeper apps deploy worker bundled:worker --config ordered.lua --trial 0
--   ...
--   $ moonkeeper apps logs worker
--   ...the database is ready...
return {
  workers = {
    {
      name = "db",
      argv = {
        "sh",
        "-ec",
        [[
    "$MOONKEEPER_PROGRAM" kv set db/migrated yes
    exec sleep 3600
  ]],
      },
    },
    {
      name = "indexer",
      argv = {
        "sh",
        "-ec",
        [[
    until "$MOONKEEPER_PROGRAM" kv get db/migrated > /dev/null 2>&1; do sleep 1; done
    echo "the database is ready"
    exec sleep 3600
  ]],
      },
    },
  },
}
