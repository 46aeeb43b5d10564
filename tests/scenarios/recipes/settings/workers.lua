-- Minimal settings of bundled:worker.
return { workers = { { name = "poller", argv = { "sleep", "3600" } } } }
