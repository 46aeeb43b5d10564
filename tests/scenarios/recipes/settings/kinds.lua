-- Minimal settings of bundled:tasks.
return { kinds = { mail = { argv = { "send-mail" }, retries = 5 } } } -- tasks submit mail
