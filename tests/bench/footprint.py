#!/usr/bin/env python3
# Packages: btrfs-progs e2fsprogs
"""Measures the memory and the disk writes of three nodes that only keep three workers running.

    memory  Private memory before and after 300,000 lease renewals. The data is on tmpfs to save time.
    syncs   Syncs per second of the busiest node, with singletons and with bundled:worker.
    disk    Bytes that reach the block device of one node, extrapolated to a day. Requires root.

    ./do bench footprint [--only memory|syncs|disk] [--renewals 300000] [--seconds 120]"""
import argparse
import contextlib
import http.client
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import time

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import TIMEOUT, Cluster, ProductionCluster, wait_until  # noqa: E402
from msgpack_rpc import Client  # noqa: E402

WORKERS = 3
WORKER_APP = """local mk = require "moonkeeper"
local name = mk.config.get "name"
mk.singleton(name, function()
  assert(mk.kv.set("started/" .. name, true))
  mk.exec.run { "sleep", "infinity" }
end)"""
SETTLE_SECONDS = 20  # New holders write a record when they have become stable.
SMALLEST_CACHE = "limits = { cache_bytes = 64 << 10 },"
TTL_MS = 600000
# Lazy initialization would write in the background during the measurement.
MKFS_OPTIONS = {"ext4": ["-E", "lazy_itable_init=0,lazy_journal_init=0"], "btrfs": []}
SECTOR_BYTES, SECONDS_PER_DAY = 512, 86400


def connect(cluster):
    return contextlib.closing(Client(f"127.0.0.1:{cluster.wait_leader().client}", TIMEOUT))


@contextlib.contextmanager
def run_singletons(cluster):
    """Starts the cluster with one app for each worker, and waits until it is idle."""
    script = pathlib.Path(cluster.directory, "worker.lua")
    script.write_text(WORKER_APP)
    cluster.set_apps(
        ", ".join(
            f'{{ name = "w{i}", script = "{script}", config = {{ name = "w{i}" }} }}'
            for i in range(WORKERS)
        )
    )
    with cluster:
        with connect(cluster) as client:

            def count_started():
                return len(client.call("query", "kv", "list", {"prefix": "started/"})["items"])

            wait_until(lambda: count_started() == WORKERS, TIMEOUT, "the workers")
        time.sleep(SETTLE_SECONDS)
        yield cluster


@contextlib.contextmanager
def run_workers(cluster):
    """Starts the cluster with one program of bundled:worker on each node."""
    workers = ", ".join(
        f'{{ name = "{node.name}", nodes = {{ "{node.name}" }}, argv = {{ "sleep", "infinity" }} }}'
        for node in cluster.nodes
    )
    cluster.set_apps(
        f'{{ name = "w", script = "bundled:worker", config = {{ workers = {{ {workers} }} }} }}'
    )
    with cluster:
        time.sleep(SETTLE_SECONDS)
        yield cluster


def print_memory(description, cluster):
    leader = cluster.wait_leader()
    follower_kib = max(node.private_kib() for node in cluster.nodes if node is not leader)
    print(f"{description:50}{leader.private_kib() / 1024:8.1f}{follower_kib / 1024:10.1f}")


def renew(cluster, count):
    """Sends renewals one at a time, so that each arrives in its own frame as on an idle cluster."""
    with connect(cluster) as client:
        lease = client.call("propose", "kv", "lease_grant", {"ttl_ms": TTL_MS})["id"]
        for _ in range(count):
            client.call("propose", "kv", "lease_keep", {"id": lease, "ttl_ms": TTL_MS})


def report_memory(options):
    print(f"{'Private memory in MiB':50}  leader  follower")
    with Cluster(options.binary) as cluster:
        time.sleep(SETTLE_SECONDS)
        print_memory("Empty cluster", cluster)
    for name, settings in ("default", ""), ("smallest", SMALLEST_CACHE):
        directory = tempfile.mkdtemp(prefix="moonkeeper-", dir="/dev/shm")
        with run_singletons(
            Cluster(options.binary, directory=directory, extra=settings)
        ) as cluster:
            print_memory(f"{WORKERS} workers, {name} log cache", cluster)
            renew(cluster, options.renewals)
            print_memory(f"  after {options.renewals:,} renewals", cluster)


def count_syncs(node):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", node.http)) as connection:
        connection.request("GET", "/metrics")
        metrics = connection.getresponse().read().decode()
    return int(re.search(r"moonkeeper_disk_fsync_seconds_count (\d+)", metrics)[1])


def print_syncs(description, cluster, seconds):
    before = [count_syncs(node) for node in cluster.nodes]
    time.sleep(seconds)
    count = max(count_syncs(node) - first for node, first in zip(cluster.nodes, before))
    print(f"{description}: {count / seconds:.2f} syncs per second")


def report_syncs(options):
    with run_singletons(ProductionCluster(options.binary)) as cluster:
        print_syncs("One singleton in each of three apps", cluster, options.seconds)
    with run_workers(ProductionCluster(options.binary)) as cluster:
        print_syncs("One worker on each of three nodes", cluster, options.seconds)


@contextlib.contextmanager
def mount_new(file_system):
    """Yields the mount point of a new file system on a loop device."""
    with tempfile.NamedTemporaryFile() as image, tempfile.TemporaryDirectory() as mount_point:
        image.truncate(4 << 30)
        subprocess.check_output(
            [f"mkfs.{file_system}", "-q", *MKFS_OPTIONS[file_system], image.name]
        )
        subprocess.run(["mount", "-o", "loop", image.name, mount_point], check=True)
        try:
            yield mount_point
        finally:
            subprocess.run(["umount", "--lazy", mount_point], check=True)


def read_written_bytes(mount_point):
    subprocess.run(["sync", "--file-system", mount_point], check=True)
    device = subprocess.check_output(["findmnt", "-no", "SOURCE", mount_point], text=True).strip()
    counters = pathlib.Path("/sys/block", os.path.basename(device), "stat").read_text().split()
    return int(counters[6]) * SECTOR_BYTES


def report_disk(options):
    for file_system in MKFS_OPTIONS:
        with mount_new(file_system) as mount_point:
            cluster = ProductionCluster(options.binary)
            node = cluster.nodes[0]
            node.data = os.path.join(mount_point, node.name)
            with run_workers(cluster):
                first_index = node.status()["last_applied"]
                first_bytes = read_written_bytes(mount_point)
                time.sleep(options.seconds)
                written_bytes = read_written_bytes(mount_point) - first_bytes
                entries = node.status()["last_applied"] - first_index
        days = options.seconds / SECONDS_PER_DAY
        print(
            f"{file_system}: {written_bytes / days / 1e9:.1f} GB "
            f"and {entries / days:,.0f} log entries per day"
        )


def main():
    reports = {"memory": report_memory, "syncs": report_syncs, "disk": report_disk}
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binary")
    parser.add_argument("--only", nargs="+", choices=reports, default=list(reports))
    parser.add_argument("--renewals", type=int, default=300000)
    parser.add_argument("--seconds", type=int, default=120)
    options = parser.parse_args()
    if "disk" in options.only and os.geteuid() != 0:
        parser.error("measuring disk writes requires root; use --only memory syncs")
    for name in options.only:
        reports[name](options)


if __name__ == "__main__":
    main()
