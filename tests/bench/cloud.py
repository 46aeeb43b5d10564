#!/usr/bin/env python3
# Packages: etcd-server nghttp2-client
"""Compares moonkeeper with etcd under cloud conditions: TLS, 5 ms syncs and delayed packets.

Each system runs with its default settings on three hosts, which are network namespaces. The same
programs delay the syncs and the packets of both. Requires root.

    ./do bench cloud [--seconds 2] [--rounds 3] [--trials 9] [--round-trips 2,30]"""
import argparse
import concurrent.futures
import json
import os
import random
import re
import subprocess
import tempfile
import time

from compare import Client, Etcd, best_shape, first_write, pairs, report, wait_until
from hosts import CLIENT, Host, Hosts, in_namespaces

SYNC_US = 5000
PROBE_INTERVAL_S = 0.02
HEARTBEAT_S = 0.1  # of both systems
SHAPES = [(16, 64), (16, 256), (32, 512)]  # connections and requests in flight per connection


class Moonkeeper:
    """A cluster that is set up with init and join, and therefore uses TLS and tokens."""

    def __init__(self, hosts):
        self.hosts = hosts
        first, *others = hosts.nodes
        output = first.moonkeeper("init", "--address", first.host, check=True).stdout
        first.start()
        for host in others:
            host.moonkeeper(*re.search(r"moonkeeper (join \S+)", output)[1].split(), check=True)
            host.start()
            wait_until(host.status, 20, f"{host.name} to join")
        wait_until(
            lambda: sum(
                member["voter"]
                for member in json.loads(first.moonkeeper("members", "-o", "json").stdout)
            )
            == 3,
            30,
            "three voters",
        )
        self.token = first.moonkeeper("users", "add", "bench", "--admin", check=True).stdout.strip()

    def load(self, connections, depth, seconds):
        """Returns writes per second. Half of the run measures a single client and is ignored."""
        leader = self.hosts.wait_settled()
        done = subprocess.run(
            [
                self.hosts.binary,
                "bench",
                "-e",
                f"{leader.host}:{CLIENT}",
                "--for",
                f"{2 * seconds}s",
                "--clients",
                str(connections),
                "--depth",
                str(depth),
                "-o",
                "json",
            ],
            env={**os.environ, "MOONKEEPER_TOKEN": self.token},
            stdout=subprocess.PIPE,
            check=True,
        )
        return json.loads(done.stdout)["many_clients"]["writes_per_s"]

    def connect(self, host):
        client = Client(f"{host.host}:{CLIENT}", tls=True)
        client.call("login", self.token)
        return client

    def fail_over(self, whole_host):
        """Crashes the leader and returns the milliseconds until a follower accepts a write."""
        leader = self.hosts.wait_settled()
        wait_until(
            lambda: not any(host.status()["problems"] for host in self.hosts.nodes),
            30,
            "a healthy cluster",
        )
        clients = [self.connect(host) for host in self.hosts.others(leader)]
        first_write(clients, time.monotonic())
        start_time = crash(leader, whole_host, leader.kill)
        elapsed_ms = first_write(clients, start_time)
        for client in clients:
            client.close()
        if whole_host:
            leader.heal()
            leader.start()
        return elapsed_ms


class CloudEtcd(Etcd):
    """An etcd cluster with TLS for clients and peers."""

    def __init__(self, hosts):
        super().__init__(addresses=[host.host for host in hosts], tls=True)
        self.hosts = hosts
        self.commands = [
            host.command(host.launcher + command) for host, command in zip(hosts, self.commands)
        ]

    def start(self, i):
        super().start(i)
        self.hosts[i].process = self.processes[i]

    def await_write(self, members):
        """Returns the time of the first successful write. etcd can drop a write during an election,
        so this method starts new writes without waiting for the earlier ones."""

        def put(i):
            return self.put(i) and time.monotonic()

        with concurrent.futures.ThreadPoolExecutor(128) as pool:
            writes = []
            while not (
                times := [write.result() for write in writes if write.done() and write.result()]
            ):
                assert len(writes) * PROBE_INTERVAL_S < 30, "etcd accepts no writes"
                writes.append(pool.submit(put, members[len(writes) % len(members)]))
                time.sleep(PROBE_INTERVAL_S)
        return min(times)

    def fail_over(self, whole_host):
        """Crashes the leader and returns the milliseconds until a follower accepts a write."""
        for i in range(3):
            wait_until(lambda i=i: self.put(i), 30, "a write")
        leader = self.wait_leader()
        start_time = crash(self.hosts[leader], whole_host, self.processes[leader].kill)
        elapsed_ms = (self.await_write([i for i in range(3) if i != leader]) - start_time) * 1000
        self.processes[leader].wait()
        self.hosts[leader].heal()
        self.start(leader)
        return elapsed_ms


def crash(host, whole_host, kill_process):
    """Crashes a host or its server at a random point between heartbeats, and returns the time."""
    time.sleep(random.uniform(1, 2) * HEARTBEAT_S)
    if whole_host:
        host.cut()
    start_time = time.monotonic()
    (host.crash if whole_host else kill_process)()
    return start_time


def compare(ours, etcd, options):
    """Returns the rows (name, our median, etcd's median, ratio) for the current round trip."""
    seconds = options.seconds
    report("  throughput")
    shape = best_shape(SHAPES, lambda shape: ours.load(*shape, seconds))
    etcd_shape = best_shape(SHAPES, lambda shape: etcd.load(*shape, seconds)[0])
    report(f"  connections x pipeline depth: {shape} vs. {etcd_shape}")
    rows = [
        (
            "writes per second",
            *pairs(
                options.rounds,
                lambda: ours.load(*shape, seconds),
                lambda: etcd.load(*etcd_shape, seconds)[0],
            ),
        )
    ]
    for name, whole_host in (("process crash (ms)", False), ("host failure (ms)", True)):
        report(f"  {name}")
        our_ms, etcd_ms, _ = pairs(
            options.trials,
            lambda host=whole_host: ours.fail_over(host),
            lambda host=whole_host: etcd.fail_over(host),
        )
        rows.append((name, our_ms, etcd_ms, etcd_ms / our_ms))
    return rows


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binary")
    parser.add_argument(
        "--seconds", type=int, default=2, help="duration of each throughput measurement"
    )
    parser.add_argument("--rounds", type=int, default=3, help="number of throughput measurements")
    parser.add_argument("--trials", type=int, default=9, help="number of failovers of each kind")
    parser.add_argument("--round-trips", default="2,30", help="round-trip times in milliseconds")
    options = parser.parse_args()
    in_namespaces()
    # Keep the data in memory, so that the delay is the entire duration of a sync.
    tempfile.tempdir = "/dev/shm"
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", tempfile.tempdir], check=True)
    print(
        f"{'round trip':12}{'measurement':20}{'moonkeeper':>12}{'etcd':>10}{'advantage':>11}",
        flush=True,
    )
    with Hosts(options.binary) as hosts:
        etcd_hosts = [Host(hosts, i) for i in (4, 5, 6)]
        everyone = hosts.nodes + etcd_hosts
        for host in everyone:
            host.delay_syncs(SYNC_US)
        hosts.route_through_delay(everyone)
        with hosts.round_trip(0):
            ours = Moonkeeper(hosts)
        with CloudEtcd(etcd_hosts) as etcd:
            for round_trip_ms in map(int, options.round_trips.split(",")):
                with hosts.round_trip(round_trip_ms):
                    for name, our_value, etcd_value, ratio in compare(ours, etcd, options):
                        print(
                            f"{f'{round_trip_ms} ms':12}{name:20}{our_value:12,.0f}{etcd_value:10,.0f}{ratio:10.2f}x",
                            flush=True,
                        )


if __name__ == "__main__":
    main()
