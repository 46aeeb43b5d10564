# Registers a service through bundled:etcd, and watches for its deletion. Requires python3-etcd3.
#
#   moonkeeper users add app --write /app/    # prints the token
#   moonkeeper certificates > ca.pem
#   TOKEN=... python3 register.py
import os
import etcd3

client = etcd3.client("node1", 7119, ca_cert="ca.pem", user="app", password=os.environ["TOKEN"])
lease = client.lease(ttl=10)
client.put("/app/web/1", "10.0.0.5:80", lease=lease)
for value, metadata in client.get_prefix("/app/web/"):
    print(metadata.key.decode(), value.decode())  # /app/web/1 10.0.0.5:80

events, cancel = client.watch_prefix("/app/web/")
lease.revoke()
print(type(next(events)).__name__)  # DeleteEvent
cancel()
