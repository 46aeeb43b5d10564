"""Exercises the gateway with OpenStack's etcd3gw client and prints the results as JSON.

    etcd3gw_client.py HTTP-PORT"""
import json
import sys

import etcd3gw

client = etcd3gw.client(host="127.0.0.1", port=int(sys.argv[1]))
lease = client.lease(ttl=60)
client.put("a/1", "one", lease=lease)
with client.lock("l", ttl=60) as lock:
    is_locked = lock.is_acquired()
print(
    json.dumps(
        {
            "members": [member["name"] for member in client.members()],
            "get": client.get("a/1")[0].decode(),
            "create": [client.create("a/2", "two"), client.create("a/2", "three")],
            "replace": [
                client.replace("a/2", "two", "three"),
                client.replace("a/2", "two", "four"),
            ],
            "prefix": [value.decode() for value, _ in client.get_prefix("a/")],
            "lease": [lease.refresh(), len(lease.keys()), lease.revoke(), client.get("a/1")],
            "lock": is_locked,
            "delete": [client.delete("a/2"), client.delete("a/2")],
        }
    )
)
