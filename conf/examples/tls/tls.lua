-- Settings of bundled:template that install a certificate and its private key for nginx, from the
-- keys tls/crt and tls/key. Publish the first pair before you deploy:
--
--   sh publish.sh
--   moonkeeper template render tls.lua /etc/nginx/site.crt
--   moonkeeper apps deploy tls bundled:template --config tls.lua
--
-- Then point nginx's ssl_certificate and ssl_certificate_key at the two files.
--
-- The templates form one update, so `reload` and `serial` of the first apply to both. `reload` runs
-- when both files are installed, so it can validate the pair. With `serial`, a bad pair stops at
-- the first running nginx. Allow about 5 s per host, which runs the reload and watches the unit
-- for 2 s.

-- systemctl only sends a signal, so the loop waits up to 5 s for a new nginx process (pgrep -n).
local reload = {
  "sh",
  "-c",
  [[
  old=$(pgrep -nx nginx)
  nginx -tq && systemctl reload nginx || exit
  for i in $(seq 50); do new=$(pgrep -nx nginx) && [ "$new" != "$old" ] && exit; sleep 0.1; done
  echo "nginx has started no new worker; see its log"; exit 1
]],
}

return {
  templates = {
    {
      destination = "/etc/nginx/site.crt",
      template = '<%= get "tls/crt" %>',
      prefixes = { "tls/" },
      user = "root",
      unit = "nginx.service",
      reload = reload,
      serial = true,
    },
    {
      destination = "/etc/nginx/site.key",
      template = '<%= get "tls/key" %>',
      prefixes = { "tls/" },
      user = "root",
      unit = "nginx.service",
      mode = "0600",
    },
  },
}
