#!/usr/bin/env python3
"""Measures scaling with voter count, value size, key count, client count and log length.

    ./do bench growth               all parts: about 10 minutes and 12 GB of disk
    ./do bench growth --small       1/1000 of the keys and entries, 1 s per measurement
    ./do bench growth --only keys   one part: voters, values, keys, clients or restart

Nodes run on loopback with fsync enabled. Each row varies one parameter from the baseline of 3
voters, 256-byte values and 10,000 keys. "Many clients" means 16 connections with up to 256
requests in flight on each."""
import argparse
import json
import os
import subprocess
import sys
import time

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import ProductionCluster, wait_until  # noqa: E402
from msgpack_rpc import Client, RpcError  # noqa: E402

CONNECTIONS, DEPTH = 16, 256
IN_FLIGHT_BYTES = 16 << 20  # Below the node's limit for pending requests.
PARTS = ("voters", "values", "keys", "clients", "restart")


def load(args, node, connections, depth, **options):
    command = [
        os.path.join(os.path.dirname(args.binary), "tests/bench/bench_load"),
        "--endpoint",
        f"127.0.0.1:{node.client}",
        "--connections",
        str(connections),
        "--depth",
        str(depth),
    ]
    for key, value in {"seconds": args.seconds, **options}.items():
        command += ["--" + key.replace("_", "-"), str(value)]
    result = json.loads(
        subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    )
    if result["errors"]:
        print(f"  {result['errors']} errors: {result['first_error']}", file=sys.stderr)
    return result


def first_write(node, seconds=120):
    """Wait until a write through this node is accepted."""

    def attempt():
        try:
            client = Client(f"127.0.0.1:{node.client}", 5.0)
            client.call("propose", "kv", "set", {"key": "probe", "value": "v"})
            client.close()
            return True
        except (OSError, RpcError):
            return False

    wait_until(attempt, seconds, "a write")


def leader_of(cluster):
    leader = cluster.wait_leader()
    first_write(leader)
    leader.set_quota(4 << 30)
    return leader


def row(*cells):
    print("| " + " | ".join(str(cell) for cell in cells) + " |", flush=True)


def head(*cells):
    print(flush=True)
    row(*cells)
    row("---", *["---:"] * (len(cells) - 1))


def sized_row(args, name, voters=3, value_bytes=256, keys=10000):
    """Preloads the keys, measures the cluster and prints one row."""
    depth = max(1, min(DEPTH, IN_FLIGHT_BYTES // CONNECTIONS // value_bytes))
    shape = {"value_bytes": value_bytes, "keys": keys}
    with ProductionCluster(args.binary, n=voters) as c:
        leader = leader_of(c)
        load(args, leader, CONNECTIONS, depth, **{**shape, "requests": keys, "seconds": 3600})
        many = load(args, leader, CONNECTIONS, depth, **shape)
        one = load(args, leader, 1, 1, **shape)
        row(
            name,
            f"{many['ops_per_s']:,}",
            f"{many['ops_per_s'] * value_bytes / 1e6:.1f}",
            one["p50_us"],
            round(leader.private_kib() / 1024),
        )


def voters(args):
    for count in (1, 3, 5, 7):
        sized_row(args, f"{count} voter{'s' if count > 1 else ''}", voters=count)


def values(args):
    for size, name in ((16, "16 B"), (256, "256 B"), (4096, "4 KB"), (65536, "64 KB")):
        sized_row(args, f"values of {name}", value_bytes=size, keys=min(10000, (64 << 20) // size))


def keys(args):
    for count in (10_000, 1_000_000, 10_000_000):
        count //= args.divisor
        sized_row(args, f"{count:,} keys, values of 16 B", value_bytes=16, keys=count)


def clients(args):
    with ProductionCluster(args.binary) as c:
        leader = leader_of(c)
        for count in (1, 100, 1000):
            r = load(args, leader, count, 1)
            row(
                f"{count:,} client{'s' if count > 1 else ''}",
                f"{r['ops_per_s']:,}",
                r["p50_us"],
                r["p99_us"],
            )


def restart(args):
    """Measures log replay time after all nodes are killed, with snapshots disabled."""
    for entries in (10_000, 100_000, 1_000_000):
        entries //= args.divisor
        with ProductionCluster(args.binary, extra="snapshot = { entries = 0, bytes = 0 },") as c:
            load(args, leader_of(c), CONNECTIONS, DEPTH, requests=entries, seconds=3600)
            for node in c.nodes:
                node.kill(guardian=True)
            start_time = time.monotonic()
            for node in c.nodes:
                node.start()
            first_write(c.nodes[0])
            row(f"{entries:,} entries", round((time.monotonic() - start_time) * 1000))


def main():
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("binary")
    p.add_argument("--small", action="store_true", help="run a quick smoke test")
    p.add_argument("--seconds", type=float, default=5, help="duration of each measurement")
    p.add_argument("--only", choices=PARTS)
    args = p.parse_args()
    args.divisor = 1000 if args.small else 1
    args.seconds = 1 if args.small else args.seconds
    wanted = [args.only] if args.only else PARTS
    if any(part in wanted for part in ("voters", "values", "keys")):
        head("", "writes/s, many clients", "MB/s", "one client, µs", "leader memory, MB")
        for part in (voters, values, keys):
            if part.__name__ in wanted:
                part(args)
    if "clients" in wanted:
        head("one request in flight per client", "writes/s", "median, µs", "99 %, µs")
        clients(args)
    if "restart" in wanted:
        head("log length at kill -9 of all nodes", "time to first write, ms")
        restart(args)


if __name__ == "__main__":
    main()
