#!/usr/bin/env python3
"""Measures the largest size of the data directories while clients overwrite a nearly full quota.

    ./do bench disk_usage [--quotas 64,128,256]     about 3 minutes and 6 GB of disk

Three nodes take values of 1.5 MB as fast as they can, while another client renews a lease. In the
last two rows, every sync of one node is delayed. Fails if a directory exceeds the size that
conf/guide/limits.md promises."""
import argparse
import contextlib
import json
import os
import pathlib
import statistics
import subprocess
import sys
import threading
import time

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import Cluster, Node  # noqa: E402
from msgpack_rpc import Client  # noqa: E402

MIB = 1 << 20
VALUE_BYTES = 1500000
SYNC_DELAY_US = 20000
SAMPLE_SECONDS = 0.05


def promised_mib(quota_mib):
    return 1024 + 4 * (quota_mib - 64)


def measure_mib(directory):
    total = 0
    for path in pathlib.Path(directory).glob("*/*"):
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total // MIB


def renew_lease(node, done, delays_ms):
    with contextlib.closing(Client(node.address())) as client:
        lease = client.call("propose", "kv", "lease_grant", {"ttl_ms": 600000})
        while not done.wait(SAMPLE_SECONDS):
            start = time.monotonic()
            client.call("propose", "kv", "lease_keep", {"id": lease["id"]}, timeout=120)
            delays_ms.append((time.monotonic() - start) * 1000)


def start_load(binary, node, quota_mib):
    """Writes three times the promised size, so that a directory without a bound would exceed it."""
    options = {
        "endpoint": node.address(),
        "connections": 2,
        "depth": 4,
        "value-bytes": VALUE_BYTES,
        "keys": quota_mib * MIB * 9 // 10 // VALUE_BYTES,
        "requests": 3 * promised_mib(quota_mib) * MIB // VALUE_BYTES,
        "seconds": 3600,
    }
    flags = [str(word) for name, value in options.items() for word in ("--" + name, value)]
    program = pathlib.Path(binary).parent / "tests/bench/bench_load"
    return subprocess.Popen([program, *flags], stdout=subprocess.PIPE, text=True)


def run(binary, quota_mib, slow_role=None):
    """Prints one row, and returns true if the promise holds."""

    class DelayedNode(Node):
        def start(self):
            is_slow = slow_role and self.name == "n3"
            delay = [pathlib.Path(binary).parent / "tests/real/delay_syncs", str(SYNC_DELAY_US)]
            self.cluster.wrapper = delay if is_slow else []
            super().start()

    with Cluster(binary, node_type=DelayedNode) as cluster:
        leader = cluster.nodes[2 if slow_role == "leader" else 0]
        subprocess.run(
            [binary, "transfer", leader.name, "--endpoints", leader.address()],
            stdout=subprocess.DEVNULL,
            check=True,
        )
        leader.set_quota(quota_mib * MIB)
        done, delays_ms, peaks = threading.Event(), [], [0, 0, 0]
        renewer = threading.Thread(target=renew_lease, args=(leader, done, delays_ms))
        renewer.start()
        load = start_load(binary, leader, quota_mib)
        while load.poll() is None:
            peaks = [max(peak, measure_mib(x.data)) for peak, x in zip(peaks, cluster.nodes)]
            time.sleep(SAMPLE_SECONDS)
        done.set()
        renewer.join()
        result = json.loads(load.stdout.read())
    cells = (
        f"{quota_mib} MiB" + (f", slow {slow_role}" if slow_role else ""),
        promised_mib(quota_mib),
        ", ".join(map(str, peaks)),
        round(result["ops_per_s"] * VALUE_BYTES / 1e6),
        result["errors"],
        round(statistics.median(delays_ms)),
        round(max(delays_ms)),
    )
    print("| " + " | ".join(map(str, cells)) + " |", flush=True)
    return max(peaks) <= promised_mib(quota_mib)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binary")
    parser.add_argument("--quotas", default="64,128,256", help="quotas in MiB")
    args = parser.parse_args()
    quotas = [int(quota) for quota in args.quotas.split(",")]
    print("| Quota | Promised, MiB | Peaks, MiB | MB/s | Refused | Renewal, median ms | Longest |")
    print("|---|---:|---:|---:|---:|---:|---:|")
    rows = [(quota, None) for quota in quotas] + [(quotas[-1], "follower"), (quotas[-1], "leader")]
    results = [run(args.binary, *row) for row in rows]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
