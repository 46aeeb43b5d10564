#!/usr/bin/env python3
"""Measures the CPU time that expensive requests take on the consensus thread.

An ordinary user sends each request to a single node. Prints the median and maximum in
milliseconds, and the outcome. Requests that exceed a limit are expected to be rejected.

    tests/bench/request_cost.py build/moonkeeper [--repeat 3] [--gateway]"""
import argparse
import itertools
import os
import random
import select
import statistics
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import Cluster  # noqa: E402
from msgpack_rpc import RpcError  # noqa: E402
from secured import SETTINGS, rpc, users  # noqa: E402

ZEROS = [0] * 149000
MEGABYTE = "x" * 1000000


class Bench:
    def __init__(self, node, repeat):
        self.client = rpc(node, users(node, "add", "writer", "--write", "app/"))
        self.pid = node.node_pid()
        self.repeat = repeat

    def cpu_ms(self):
        with open(f"/proc/{self.pid}/task/{self.pid}/schedstat") as f:
            return int(f.read().split()[0]) / 1e6

    def fill(self, keys, **args):
        keys = iter(keys)
        while batch := [{"op": "set", "key": key, **args} for key in itertools.islice(keys, 100)]:
            self.call("propose", "txn", {"ops": batch})

    def call(self, method, name, args):
        """Buffers the reply first, because the client parses it again after every TLS record."""
        client, timeout = self.client, 60
        sent = client.send(method, "kv", name, args)
        while select.select([client.sock], [], [], timeout)[0] and (data := client.sock.recv(65536)):
            client.buffer += data
            timeout = 0.05 if len(client.buffer) > 8192 else 0
        client.wait(sent, 60)

    def measure(self, label, method, name, once=False, **args):
        times, outcome = [], "ok"
        for _ in range(1 if once else self.repeat):
            before = self.cpu_ms()
            try:
                self.call(method, name, args)
            except RpcError as error:
                outcome = error.code
            times.append(self.cpu_ms() - before)
        print(f"{label:36}{statistics.median(times):7.1f}{max(times):7.1f}  {outcome}", flush=True)


def unsorted_map(count):
    return {str(i): 1 for i in random.Random(1).sample(range(count), count)}


def large_values():
    nested = ZEROS
    for _ in range(10):
        nested = {"b": nested, "a": 1}
    return {
        "string": MEGABYTE,
        "floats": [i / 7 for i in range(100000)],
        "empty arrays": [[]] * 14900,
        "small maps": [{"b": 1, "a": 1}] * 10600,
        "20,000 unsorted keys": unsorted_map(20000),
        "74,000 unsorted keys": unsorted_map(74000),
        "colliding keys": {i * 32767: 1 for i in range(30000)},
        "nested": nested,
    }


def measure_value(bench, label, value):
    key = f"app/value/{label}"
    bench.measure(f"{label}: set", "propose", "set", key=key, value=value)
    bench.measure(f"{label}: get", "query", "get", once=True, key=key)
    bench.measure(f"{label}: compare", "query", "txn", compare=[{"key": key, "value": value}])
    bench.measure(f"{label}: 128 gets", "propose", "txn", ops=[{"op": "get", "key": key}] * 128)


def measure_ranges(bench):
    bench.fill((f"app/k/{i}" for i in range(10000)), value="x" * 50)
    bench.measure("list 1,000 keys", "query", "list", prefix="app/k/", limit=1000)
    bench.measure("count 10,000 keys", "query", "list", prefix="app/k/", count_only=True)
    lists = [{"op": "list", "prefix": "app/k/", "limit": 1000}] * 100
    padding = {"op": "set", "key": "app/padding", "value": MEGABYTE}
    bench.measure("100 lists in a query", "query", "txn", ops=lists)
    bench.measure("100 lists and a large write", "propose", "txn", ops=[*lists, padding])
    bench.measure("2,000 comparisons", "propose", "txn", compare=[{"key": "app/k/0", "lease": 0}] * 2000)


def measure_deletion(bench):
    for i in range(8):
        bench.fill([f"app/z/{i}"], value=ZEROS)
    bench.measure("delete 8 large arrays", "propose", "delete_range", once=True, prefix="app/z/")
    lease = bench.client.call("propose", "kv", "lease_grant", {"ttl_ms": 90000})["id"]
    bench.fill((f"app/{i}".ljust(1024, "\0") for i in range(1024)), value=1, lease=lease)
    bench.measure("revoke 1,024 long keys", "propose", "lease_revoke", once=True, id=lease)
    bench.call("propose", "delete_range", {"prefix": "app/value/"})
    for i in range(55):
        bench.fill([f"app/z/{i}"], value=MEGABYTE)
    bench.measure("delete 55 MB", "propose", "delete_range", once=True, prefix="app/z/")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binary")
    parser.add_argument("--repeat", type=int, default=3)
    parser.add_argument("--gateway", action="store_true", help="also run the etcd gateway script")
    args = parser.parse_args()
    apps = '{ script = "bundled:etcd" }' if args.gateway else ""
    with Cluster(os.path.abspath(args.binary), n=1, extra=SETTINGS, apps=apps) as cluster:
        bench = Bench(cluster.wait_leader(), args.repeat)
        for label, value in large_values().items():
            measure_value(bench, label, value)
        measure_ranges(bench)
        measure_deletion(bench)


if __name__ == "__main__":
    main()
