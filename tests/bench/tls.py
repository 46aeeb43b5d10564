#!/usr/bin/env python3
"""Measures TLS overhead by alternating between three-node clusters with and without TLS.

    ./do bench tls [ROUNDS]"""
import json
import os
import re
import statistics
import subprocess
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import ProductionCluster  # noqa: E402

BINARY = os.path.abspath(sys.argv[1])
ROUNDS = int(sys.argv[2]) if len(sys.argv) > 2 else 15
TLS = 'secret = "0123456789abcdef", tls = { loopback = true },'


def key_of(node):
    with open(node.log, errors="replace") as f:
        return re.search(r"\bkey=([0-9a-f]{64})", f.read())[1]


def bench(*args):
    done = subprocess.run(
        [BINARY, "bench", "--for", "1s", "-o", "json", *args], stdout=subprocess.PIPE, check=True
    )
    return json.loads(done.stdout)


def measure(cluster):
    """Returns peak writes per second and single-client latency (ms) over TCP and the Unix
    socket."""
    leader = cluster.wait_settled()
    keys = ["--keys", key_of(leader)] if cluster.tls else []
    by_port = bench("-e", f"127.0.0.1:{leader.client}", *keys)
    by_socket = bench("-e", os.path.join(leader.data, "client.sock"))
    return (
        by_port["many_clients"]["writes_per_s"],
        by_port["one_client"]["p50_ms"],
        by_socket["one_client"]["p50_ms"],
    )


def main():
    with ProductionCluster(BINARY, extra=TLS) as tls, ProductionCluster(BINARY) as plain:
        memory = [max(x.private_kib() for x in c.nodes) for c in (tls, plain) if c.wait_settled()]
        pairs = [(measure(tls), measure(plain)) for _ in range(ROUNDS)]
    for i, (what, unit) in enumerate(
        (("many clients", "writes/s"), ("one client", "ms/write"), ("Unix socket", "ms/write"))
    ):
        with_tls, without = (statistics.median(pair[side][i] for pair in pairs) for side in (0, 1))
        ratio = statistics.median(a[i] / b[i] for a, b in pairs)
        print(
            f"{what:16}{with_tls:12.2f} {unit} with TLS, {without:.2f} without: {ratio:.2f} times, median of pairs"
        )
    print(f"{'idle memory':16}{memory[0] / 1024:12.2f} MB with TLS, {memory[1] / 1024:.2f} without")


if __name__ == "__main__":
    main()
