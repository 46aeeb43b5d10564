#!/usr/bin/env python3
"""Measures how fast three nodes expire 100,000 keys, and then 20,000 leases with one key each.

All keys or leases of a run have nearly the same deadline. A lock's lease ends just after that of
the keys, to show whether they delay it. The last release expires the same leases for comparison."""
import contextlib
import os
import sys
import time

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import ProductionCluster  # noqa: E402
from msgpack_rpc import Client  # noqa: E402
from releases import NEWEST, released_binary  # noqa: E402

KEYS, LEASES = 100000, 20000
BATCH = 125  # writes per transaction, and requests in flight
PREPARE_SECONDS = 15
LOCK_DELAY_SECONDS = 0.1
POLL_SECONDS = 0.005


@contextlib.contextmanager
def connect(binary):
    with ProductionCluster(binary) as cluster:
        leader = cluster.wait_settled()
        with contextlib.closing(Client(leader.address())) as client:
            yield client


def measure_ttl_ms(deadline):
    ttl_ms = round((deadline - time.monotonic()) * 1000)
    assert ttl_ms >= 100, "the host is too slow to write everything before the deadline"
    return ttl_ms


def add_leased_keys(client, names, deadline):
    ttl_ms = measure_ttl_ms(deadline)
    grants = [client.send("propose", "kv", "lease_grant", {"ttl_ms": ttl_ms}) for _ in names]
    ops = []
    for name, grant in zip(names, grants):
        ops.append({"op": "set", "key": name, "value": 1, "lease": client.wait(grant)["id"]})
    client.call("propose", "kv", "txn", {"ops": ops})


def measure_delay(client, prefix, deadline):
    """Returns the seconds from the deadline until no key has the prefix."""
    time.sleep(max(0, deadline - time.monotonic()))
    while client.call("query", "kv", "list", {"prefix": prefix, "limit": 1})["items"]:
        time.sleep(POLL_SECONDS)
    return time.monotonic() - deadline


def expire_keys(client):
    """Returns the keys per second, and the seconds by which the lock is late."""
    deadline = time.monotonic() + PREPARE_SECONDS
    for first in range(0, KEYS, BATCH):
        write = {"op": "set", "value": 1, "ttl_ms": measure_ttl_ms(deadline)}
        ops = [{**write, "key": f"key/{i}"} for i in range(first, first + BATCH)]
        client.call("propose", "kv", "txn", {"ops": ops})
    add_leased_keys(client, ["lock/a/1"], deadline + LOCK_DELAY_SECONDS)
    lock_seconds = measure_delay(client, "lock/", deadline + LOCK_DELAY_SECONDS)
    return KEYS / measure_delay(client, "key/", deadline), lock_seconds


def expire_leases(client):
    """Returns the leases per second."""
    deadline = time.monotonic() + PREPARE_SECONDS
    for first in range(0, LEASES, BATCH):
        add_leased_keys(client, [f"leased/{i}" for i in range(first, first + BATCH)], deadline)
    return LEASES / measure_delay(client, "leased/", deadline)


def main():
    with connect(sys.argv[1]) as client:
        keys_per_s, lock_seconds = expire_keys(client)
        print(f"keys per second: {keys_per_s:,.0f}")
        print(f"delay of a lock behind them: {lock_seconds * 1000:.0f} ms")
        leases_per_s = expire_leases(client)
        print(f"leases per second: {leases_per_s:,.0f}")
    with connect(released_binary(NEWEST)) as client:
        print(f"ratio of that rate to release {NEWEST}: {leases_per_s / expire_leases(client):.1f}")


if __name__ == "__main__":
    main()
