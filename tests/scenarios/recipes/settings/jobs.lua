-- Minimal settings of bundled:cron.
return { jobs = { { name = "report", schedule = "30 2 * * *", argv = { "report" }, retries = 2 } } }
