#!/usr/bin/env python3
"""Compares write performance with another moonkeeper binary in alternating runs.

    ./do bench baseline OTHER_BINARY [ROUNDS]"""
import json
import os
import statistics
import subprocess
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import Cluster  # noqa: E402


def measure(server, client):
    """Returns the writes per second and the single-client latency (ms) of a new three-node cluster."""
    with Cluster(server) as cluster:
        endpoint = f"127.0.0.1:{cluster.wait_settled().client}"
        result = json.loads(subprocess.check_output([client, "bench", "--for", "1s", "-o", "json", "-e", endpoint]))
    return result["many_clients"]["writes_per_s"], result["one_client"]["p50_ms"]


def main(current, baseline, rounds=15):
    pairs = []
    for i in range(int(rounds)):
        order = 1 if i % 2 else -1
        pairs.append([measure(server, current) for server in (current, baseline)[::order]][::order])
    for i, name in enumerate(("writes/s", "latency (ms)")):
        new, old = (statistics.median(pair[side][i] for pair in pairs) for side in (0, 1))
        ratios = [a[i] / b[i] for a, b in pairs]
        print(f"{name:14}{new:.2f}, baseline {old:.2f}; median ratio {statistics.median(ratios):.3f} "
              f"(range {min(ratios):.2f} to {max(ratios):.2f})")


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if len(sys.argv) > 2 else __doc__)
