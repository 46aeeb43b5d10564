#!/usr/bin/env python3
"""Measures the CPU time that expensive requests take on the consensus thread.

An ordinary user sends each request to a single node. Prints the median and maximum in
milliseconds, and the outcome. Requests that exceed a limit are expected to be rejected.
With --watchers, other users first register that many blocked reads, and the cost of a small
write is compared with its cost before.

    tests/bench/request_cost.py build/moonkeeper [--repeat 3] [--gateway] [--watchers 50000]"""
import argparse
import ctypes
import itertools
import os
import random
import select
import statistics
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import ProductionCluster, raise_file_limit  # noqa: E402
from msgpack_rpc import RpcError, pack  # noqa: E402
from secured import SETTINGS, bearer, https, rpc, users  # noqa: E402

ZEROS = [0] * 149000
MEGABYTE = "x" * 1000000
SMALL_KEY, SMALL_WRITES = "app/small", 3000
CALLS_PER_CONNECTION, STREAMS = 2000, 500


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
        while select.select([client.sock], [], [], timeout)[0] and (
            data := client.sock.recv(65536)
        ):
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


def find_colliding_keys(count):
    """Returns keys that release 0.2.0 put into the same bucket as SMALL_KEY."""
    xxh3 = ctypes.CDLL("libxxhash.so.0").XXH3_64bits
    xxh3.restype, xxh3.argtypes = ctypes.c_uint64, (ctypes.c_char_p, ctypes.c_size_t)

    def bucket(key):
        path = b"\1kv\0\4keys\0\1\4" + key.encode() + b"\0\1"
        return xxh3(path, len(path)) % 1024

    keys, wanted = (f"app/idle/{i}" for i in itertools.count()), bucket(SMALL_KEY)
    return list(itertools.islice((key for key in keys if bucket(key) == wanted), count))


def register_watchers(node, count):
    """Blocks reads that the benchmark's writes do not satisfy. Returns their connections."""
    blocking = {"changed_from": 0, "read": "local", "timeout_ms": 600000}
    start, keys = node.status()["last_applied"] + 1, find_colliding_keys(100)
    kinds = [
        lambda i: ["query", ["kv", "get", {"key": keys[i % len(keys)]}, blocking]],
        lambda i: ["query", ["kv", "list", {"prefix": f"app/idle/{i}", "limit": 1}, blocking]],
        lambda i: ["changes", ["app/idle/".ljust(10 + i % 200, "x"), start, 600000]],
    ]
    tokens = [users(node, "add", f"watcher{i}", "--read", "app/") for i in range(3)]
    connections = []
    for number, first in enumerate(range(0, count, CALLS_PER_CONNECTION)):
        client = rpc(node, tokens[number % len(tokens)])
        calls = range(first, min(first + CALLS_PER_CONNECTION, count))
        client.sock.sendall(b"".join(pack([0, 1 << 30, *kinds[i % len(kinds)](i)]) for i in calls))
        client.call(
            "query", "kv", "get", {"key": SMALL_KEY}, {"timeout_ms": 60000}, timeout=60
        )  # Runs after them.
        assert not client.replies, f"a watcher was rejected: {client.replies}"
        connections.append(client)
    for i in range(STREAMS):
        connections.append(https(node))
        connections[-1].request(
            "GET", "/changes?prefix=" + "app/idle/".ljust(10 + i, "x"), headers=bearer(tokens[0])
        )
        connections.append(connections[-1].getresponse())
    return connections


def measure_small_writes(bench):
    """Returns the CPU time per write, including all work that the write causes."""
    before = bench.cpu_ms()
    for i in range(SMALL_WRITES):
        bench.client.call("propose", "kv", "set", {"key": SMALL_KEY, "value": i})
    return (bench.cpu_ms() - before) / SMALL_WRITES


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
    bench.measure(
        "2,000 comparisons", "propose", "txn", compare=[{"key": "app/k/0", "lease": 0}] * 2000
    )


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
    parser.add_argument(
        "--watchers", type=int, default=0, help="number of blocked reads to register"
    )
    args = parser.parse_args()
    raise_file_limit()
    apps = '{ script = "bundled:etcd" }' if args.gateway else ""
    with ProductionCluster(
        os.path.abspath(args.binary),
        n=1,
        extra=SETTINGS + "limits = { pending = 131072 },",
        apps=apps,
    ) as cluster:
        node = cluster.wait_leader()
        bench = Bench(node, args.repeat)
        if args.watchers:
            alone_ms = measure_small_writes(bench)
            bench.watchers = register_watchers(node, args.watchers)
            watched_ms = measure_small_writes(bench)
            print(
                f"small write: {alone_ms:.3f} ms alone, {watched_ms:.3f} ms with watchers "
                f"({watched_ms / alone_ms:.2f} times)"
            )
        for label, value in large_values().items():
            measure_value(bench, label, value)
        measure_ranges(bench)
        measure_deletion(bench)


if __name__ == "__main__":
    main()
