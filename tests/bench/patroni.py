#!/usr/bin/env python3
# Packages: etcd-server patroni postgresql python3-etcd
"""Compares PostgreSQL write downtime after a primary crash: Patroni on moonkeeper and on etcd.

    ./do bench patroni [--rounds 5]

Both setups use three servers in synchronous mode with identical settings (ttl 20 s).
moonkeeper and etcd run one node each, because only PostgreSQL and Patroni are killed."""
import argparse
import os
import shutil
import statistics
import sys
import tempfile
import time

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import ProductionCluster  # noqa: E402
from command import BINARY  # noqa: E402
from postgres import Etcd, Server, Writer, wait_streaming, wait_successor  # noqa: E402


def measure(directory, rounds, **where):
    """Returns the write downtime of each failover, in seconds."""
    os.chmod(directory, 0o755)
    servers = [Server(directory, f"pg{i + 1}", ttl=20, **where) for i in range(3)]
    writer, gaps = Writer(servers), []
    try:
        for server in servers:
            server.start()
        wait_streaming(servers)
        writer.begin()
        for _ in range(rounds):
            dead = wait_streaming(servers)
            writer.wait(5)
            at = time.monotonic()
            dead.kill()
            gaps.append(writer.gap_since(at))
            dead.process.wait()
            wait_successor(servers, dead)
            dead.start()
        wait_streaming(servers)
        lost = writer.end()
        assert not lost, f"acknowledged writes were lost: {lost}"
    finally:
        writer.stopping.set()
        for server in servers:
            server.end()
    return sorted(gaps)


def on_moonkeeper(rounds):
    with ProductionCluster(BINARY, 1, apps='{ script = "bundled:etcd" }') as cluster:
        cluster.wait_leader()
        return measure(cluster.directory, rounds, endpoints=f"127.0.0.1:{cluster.nodes[0].client}")


def on_etcd(rounds):
    etcd, directory = Etcd(), tempfile.mkdtemp(prefix="moonkeeper-patroni-")
    try:
        return measure(directory, rounds, etcd=etcd.address)
    finally:
        etcd.end()
        shutil.rmtree(directory, ignore_errors=True)


def run():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5, help="number of failovers (default: 5)")
    rounds = parser.parse_args(sys.argv[2:]).rounds
    for name, side in ("moonkeeper", on_moonkeeper), ("etcd", on_etcd):
        gaps = side(rounds)
        print(
            f"{name:<11} no write for {statistics.median(gaps):6.2f} s   ({', '.join(f'{gap:.2f}' for gap in gaps)})",
            flush=True,
        )


if __name__ == "__main__":
    run()
