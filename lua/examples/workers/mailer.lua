-- Settings of bundled:worker. A shell exports the assignments in a file, and executes the program.
--
--   $ moonkeeper dev
--   $ echo 'RELAY=mail.example.com' > mailer.env
--   $ moonkeeper apps deploy worker bundled:worker --config mailer.lua --trial 0
--   ...
--   $ moonkeeper apps logs worker
--   ...sending through mail.example.com...
return {
  workers = {
    {
      name = "mailer",
      argv = {
        "sh",
        "-ec",
        'set -a; . "$0"; exec "$@"',
        "./mailer.env", -- in production, an absolute path
        "sh",
        "-c",
        'echo "sending through $RELAY"; exec sleep 3600', -- the program and its arguments
      },
    },
  },
}
