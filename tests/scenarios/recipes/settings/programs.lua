-- Minimal settings of bundled:leader.
return { programs = { { name = "poller", argv = { "sleep", "3600" } } } }
