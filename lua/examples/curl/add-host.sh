#!/bin/sh
# Appends a word to a text that has concurrent writers. If the nodes use TLS and tokens, add
# --cacert and the Authorization header to the curl command.
#
#   sh add-host.sh WORD
url=localhost:7119/kv/config/hosts
dir=$(mktemp -d) || exit
trap 'rm -r "$dir"' EXIT
call() { # Repeats a request until the cluster has answered, and sets $code.
  until code=$(curl -sS --max-time 10 -D "$dir/head" -o "$dir/body" -w '%{http_code}' "$@") &&
    [ "$code" -lt 500 ]; do sleep 0.2; done
}
while call "$url?raw=1"; do
  case $code in
  200) grep -qi '^content-type:.*json' "$dir/head" && { echo "the value is not text" >&2; exit 1; }
       hosts="$(cat "$dir/body") $1"
       condition="If-Match: \"$(grep -i '^etag:' "$dir/head" | tr -cd 0-9)\"" ;;
  404) hosts=$1 condition='If-None-Match: *' ;;
  *) break ;;
  esac
  id=$(cat /proc/sys/kernel/random/uuid)
  call -X PUT --data-raw "$hosts" -H "$condition" "$url?idempotency_key=$id"
  [ "$code" = 412 ] || break
done
[ "$code" = 200 ] || { cat "$dir/body" >&2; exit 1; }
