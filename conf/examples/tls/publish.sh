#!/bin/sh
# Publishes fullchain.pem and privkey.pem of the current directory for tls.lua. It writes both keys
# in one transaction, so that no host sees a new certificate with an old private key. Requires jq.
jq -n --rawfile crt fullchain.pem --rawfile key privkey.pem '{ops: [
  {op: "set", key: "tls/crt", value: $crt},
  {op: "set", key: "tls/key", value: $key}
]}' | moonkeeper propose kv txn -
