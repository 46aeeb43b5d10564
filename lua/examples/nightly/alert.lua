-- Settings of bundled:notify, which sends an alert when the last retry of the job has failed.
--
--   moonkeeper apps deploy notify bundled:notify --config alert.lua
return { url = "https://chat.example/hook" }
