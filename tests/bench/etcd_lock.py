#!/usr/bin/env python3
# Packages: etcd-client etcd-server
"""Measures the time from killing the holder of an `etcdctl lock` until the next holder acquires it.

With moonkeeper, the holder runs under `moonkeeper run`. Both clusters have three nodes, and the
lease has etcdctl's default TTL. The etcd and etcdctl binaries are taken from PATH.

    ./do bench etcd_lock [--rounds 5]"""
import argparse
import contextlib
import os
import signal
import statistics
import subprocess
import sys
import time

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
from compare import ProductionCluster, Etcd, wait_until  # noqa: E402
from etcd_gateway import APP  # noqa: E402
from etcd_grpc import EtcdClient  # noqa: E402


@contextlib.contextmanager
def start_lock(wrapper, endpoint):
    """Yields the process ID of etcdctl and its output, which has a line once it holds the lock."""
    command = [
        *wrapper,
        "sh",
        "-c",
        'echo $$; exec "$@"',
        "sh",
        "etcdctl",
        "--endpoints",
        endpoint,
        "lock",
        "bench",
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        try:
            yield int(process.stdout.readline()), process.stdout
        finally:
            process.terminate()


def measure_ms(port, wrapper=()):
    endpoint = f"127.0.0.1:{port}"
    with contextlib.closing(EtcdClient(port)) as client, start_lock(
        wrapper, "{http}" if wrapper else endpoint
    ) as (pid, holder):
        assert holder.readline(), "the first client did not acquire the lock"
        with start_lock((), endpoint) as (_, waiter):
            wait_until(
                lambda: client.call("Range", key=b"bench/", range_end=b"bench0")["count"] == 2,
                20,
                "the waiter",
            )
            killed = time.monotonic()
            os.kill(pid, signal.SIGKILL)
            assert waiter.readline(), "the second client did not acquire the lock"
            return (time.monotonic() - killed) * 1000


def report(name, times_ms):
    print(
        f"{name:<11} {statistics.median(times_ms):7.1f} ms ({min(times_ms):.1f} to {max(times_ms):.1f})",
        flush=True,
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("binary")
    parser.add_argument("--rounds", type=int, default=5)
    o = parser.parse_args()
    with ProductionCluster(o.binary, apps=APP) as ours:
        node = ours.wait_settled()
        wait_until(
            lambda: all(member["http"] for member in node.status()["members"]),
            20,
            "the HTTP addresses",
        )
        report(
            "moonkeeper",
            [
                measure_ms(node.http, [ours.binary, "-e", node.address(), "run", "--"])
                for _ in range(o.rounds)
            ],
        )
    with Etcd() as etcd:
        wait_until(lambda: etcd.put(0), 20, "etcd to accept writes")
        report("etcd", [measure_ms(etcd.clients[0]) for _ in range(o.rounds)])


if __name__ == "__main__":
    main()
