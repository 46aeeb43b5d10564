-- Node n3 of a cluster on loopback. Usage: moonkeeper start -c conf/cluster/n3.lua
return {
  cluster = "example",
  id = "n3",
  data_dir = "data/example/n3",
  http = "127.0.0.1:7139",
  members = {
    { id = "n1", client = "127.0.0.1:7117", peer = "127.0.0.1:7118" },
    { id = "n2", client = "127.0.0.1:7127", peer = "127.0.0.1:7128" },
    { id = "n3", client = "127.0.0.1:7137", peer = "127.0.0.1:7138" },
  },
  apps = { { script = "conf/cluster/hooks.lua" } },
}
