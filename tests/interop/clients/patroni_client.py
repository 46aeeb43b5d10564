"""Runs a leader election between two Patroni DCS clients, without PostgreSQL, and prints the
results as JSON. Each client observes the other through its watch.

    patroni_client.py HTTP-PORT..."""
import inspect
import json
import sys
import time

from patroni.dcs import get_dcs


def member(name):
    return get_dcs(
        {
            "scope": "batman",
            "name": name,
            "ttl": 30,
            "loop_wait": 10,
            "retry_timeout": 10,
            "etcd3": {"hosts": [f"127.0.0.1:{port}" for port in sys.argv[1:]]},
        }
    )


def wait_for_leader(seen_by, name):
    while getattr(seen_by.get_cluster().leader, "name", None) != name:
        time.sleep(0.01)


def delete_leader(dcs):
    wants_leader = "leader" in inspect.signature(dcs.delete_leader).parameters  # Patroni 4
    dcs.delete_leader(*[dcs.get_cluster().leader] if wants_leader else [])


first, second = member("pg1"), member("pg2")
took = [first.attempt_to_acquire_leader(), second.attempt_to_acquire_leader()]
for dcs in first, second:
    wait_for_leader(dcs, "pg1")
delete_leader(first)
wait_for_leader(second, None)
took.append(second.attempt_to_acquire_leader())
wait_for_leader(first, "pg2")
print(json.dumps([bool(x) for x in took]))
