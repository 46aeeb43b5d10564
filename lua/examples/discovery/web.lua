-- Settings of register.lua. The address differs between hosts, so each node reads a local file.
return { address = { from_file = "/etc/moonkeeper/web-address" } }
