-- Settings of bundled:cron that staging.lua and production.lua share. Keep secrets in a file on
-- each host, and add a reference to the job:
--   env = { API_KEY = { from_file = "/etc/moonkeeper/report.key" } },
return {
  jobs = {
    { name = "report", schedule = "@daily", argv = { "report" }, retries = 2, timeout_ms = 600000 },
  },
}
