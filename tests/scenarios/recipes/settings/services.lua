-- Minimal settings of bundled:service.
return { services = { { name = "web", units = { "nginx.service" } } } }
