#!/usr/bin/env python3
"""Measures the CPU time of three nodes for each kind of pipelined write, against its plain form.

    ./do bench write_kinds [--only CASE...] [--value-bytes 256] [--keys 1000] [--pairs 7]

Fails if a case exceeds its target."""
import argparse
import contextlib
import dataclasses
import os
import statistics
import sys
from collections.abc import Callable

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
from compare import wait_until  # noqa: E402
from etcd_api import cpu_seconds  # noqa: E402
from hooks import alternate, cluster_with  # noqa: E402
from msgpack_rpc import Client, pack  # noqa: E402

WINDOW = 1000  # commands in flight
WINDOW_BYTES_MAX = 1 << 20
WINDOWS = 12  # per measurement
LEASES = 100
HOUR_MS = 3600 * 1000


# Each of these functions returns the commands that write the key with a given number.


def set_plain(key, _, value):
    return [("set", {"key": key, "value": value})]


def set_with_lease(key, number, value):
    return [("set", {"key": key, "value": value, "lease": 1 + number % LEASES})]


def set_with_other_lease(key, number, value):
    lease = 1 + number % LEASES
    other = 1 + lease % LEASES
    return [("set", {"key": key, "value": value, "lease": each}) for each in (lease, other)]


def set_with_ttl(key, _, value):
    return [("set", {"key": key, "value": value, "ttl_ms": HOUR_MS})]


def set_and_delete(key, number, value):
    return [*set_plain(key, number, value), ("delete", {"key": key})]


def txn_plain(key, _, value):
    return [("txn", {"ops": [{"op": "set", "key": key, "value": value}]})]


def txn_with_comparison(key, _, value):
    comparison = {"key": key, "op": "!=", "version": 1}
    return [("txn", {"compare": [comparison], "ops": [{"op": "set", "key": key, "value": value}]})]


def subscribe(*prefixes):
    """Returns a script whose subscriptions only count their changes."""
    return "\n".join(
        f'mk.kv.subscribe("s{i}", "{prefix}", function(batch) events = events + #batch end)'
        for i, prefix in enumerate(prefixes)
    )


@dataclasses.dataclass
class Case:
    description: str
    write: Callable
    plain: Callable = set_plain  # the write that it is compared with, on a cluster without a script
    script: str = ""
    deliveries: int = 0  # per command
    target: float | None = None  # highest ratio of the CPU times


CASES = {
    "lease": Case("set with a lease", set_with_lease),
    "other-lease": Case("set that changes the lease", set_with_other_lease),
    "ttl": Case("set with a TTL", set_with_ttl),
    "compare": Case("txn with a comparison", txn_with_comparison, txn_plain),
    "subscribed": Case("set, subscribed", set_plain, set_plain, subscribe("k/"), 1, target=3.5),
    "subscribed-txn": Case("txn, subscribed", txn_plain, txn_plain, subscribe("k/"), 1, target=3.5),
    "subscribed-delete": Case(
        "set and delete, subscribed", set_and_delete, set_and_delete, subscribe("k/"), 1, target=3.5
    ),
    "subscribed-8": Case("set, 8 subscriptions", set_plain, set_plain, subscribe(*["k/"] * 8), 8),
    "unrelated": Case(
        "set, 64 unrelated subscriptions",
        set_plain,
        script=subscribe(*(f"other/{i}" for i in range(64))),
    ),
}


class Load:
    """Sends the same commands to the leader of a cluster for each measurement."""

    def __init__(self, cluster, write, deliveries, options):
        self.cluster, self.deliveries = cluster, deliveries
        self.client = Client(cluster.wait_settled().address())
        for lease in range(1, LEASES + 1):
            self.client.call("propose", "kv", "lease_grant", {"id": lease, "ttl_ms": HOUR_MS})
        self.window = max(1, min(WINDOW, WINDOW_BYTES_MAX // options.value_bytes))
        numbers = (i % options.keys for i in range(WINDOWS * self.window))
        value = "v" * options.value_bytes
        commands = (command for i in numbers for command in write(f"k/{i}", i, value))
        self.requests = [
            pack([0, i, "propose", ["kv", *command]]) for i, command in enumerate(commands)
        ]
        self.measure()  # creates the keys

    def count_deliveries(self):
        return sum(int(node.http_request("GET", "/count")[1]) for node in self.cluster.nodes)

    def measure(self):
        """Returns the CPU time per command in microseconds, including its delivery."""
        pids = [node.node_pid() for node in self.cluster.nodes]
        expected = self.count_deliveries() + self.deliveries * len(self.requests)
        before = cpu_seconds(pids)
        for first in range(0, len(self.requests), self.window):
            requests = self.requests[first : first + self.window]
            self.client.sock.sendall(b"".join(requests))
            for i in range(len(requests)):
                self.client.wait(first + i)
        wait_until(lambda: self.count_deliveries() >= expected, 60, "the delivery of all changes")
        return (cpu_seconds(pids) - before) / len(self.requests) * 1e6


def report(case, options):
    """Prints the row of a case, and returns whether it meets its target."""
    with contextlib.ExitStack() as stack:
        scripted, plain = (
            stack.enter_context(cluster_with(options.binary, script))
            for script in (case.script, "")
        )
        pairs = alternate(
            options.pairs,
            Load(scripted, case.write, case.deliveries, options).measure,
            Load(plain, case.plain, 0, options).measure,
        )
    cpu_us, plain_us = map(statistics.median, zip(*pairs))
    ratio = statistics.median(a / b for a, b in pairs)
    print(
        f"{case.description:34}{cpu_us:8.1f}{plain_us:10.1f}{ratio:7.2f}{case.target or '':>8}",
        flush=True,
    )
    return case.target is None or ratio <= case.target


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binary")
    parser.add_argument("--only", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--value-bytes", type=int, default=256)
    parser.add_argument("--keys", type=int, default=1000)
    parser.add_argument("--pairs", type=int, default=7)
    options = parser.parse_args()
    print(f"{'':34}{'us':>8}{'plain us':>10}{'ratio':>7}{'target':>8}")
    missed = [name for name in options.only if not report(CASES[name], options)]
    return f"above the target: {', '.join(missed)}" if missed else 0


if __name__ == "__main__":
    sys.exit(main())
