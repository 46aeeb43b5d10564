-- Minimal settings of bundled:vip.
return { addresses = { { address = "10.0.0.100/24", interface = "eth0" } } }
