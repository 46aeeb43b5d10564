#!/bin/sh
# Registers a backend whose host has no node. Run it beside the backend, in the directory with the
# files of credentials.sh, and stop it when the backend stops. It renews a lease every 3 s, and
# after any failure it registers again through the next node.
#
# The CLI can make the same requests:
#
#   $ moonkeeper dev
#   $ moonkeeper propose kv lease_grant '{"id": 7, "ttl_ms": 6000}'
#   ...
#   $ moonkeeper propose kv set '{"key": "services/web/web-1", "value": "10.0.0.1:80", "lease": 7}'
#   ...
#   $ moonkeeper propose kv lease_keep '{"id": 7}'
#   ...
call() { curl -fsS --max-time 3 --cacert ca.pem -H @auth "$@"; }
while :; do
  for node in 10.0.0.1 10.0.0.2 10.0.0.3; do
    url=https://$node:7119
    lease=$(call -X POST "$url/lease?ttl_ms=10000" | grep -oP '"id": *\K\d+') &&
      call -X PUT -d 10.0.0.1:80 "$url/kv/services/web/web-1?lease=$lease" &&
      while call -X PUT "$url/lease/$lease"; do sleep 3; done
    sleep 1
  done
done > /dev/null
