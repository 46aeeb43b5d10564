#!/usr/bin/env python3
# Packages: redis-server
"""Compares the Redis failover example with Redis Sentinel. Requires root.

    ./do bench redis_failover [--rounds 3] [--idle 60]

Three hosts in network namespaces run moonkeeper, Sentinel and three groups of Redis servers. Sentinel manages
two of them, and the second uses min-replicas-to-write. Each fault hits all three primaries at once. For each
group, one client outside the hosts and one on the primary's host append a number to a list every 10 ms."""
import argparse
import contextlib
import itertools
import os
import pathlib
import statistics
import subprocess
import sys
import time

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from command import BINARY  # noqa: E402
from hosts import Hosts, in_namespaces, wait_until  # noqa: E402
from redis_servers import (
    ADDRESS,
    COMMON,
    PORT,
    Connection,
    RedisError,
    Servers,
    ask,
    start_example,
)  # noqa: E402
from virtual_ip import SECONDS, checked, create_cluster, process_tree  # noqa: E402

SENTINEL = 26379
GROUPS = {PORT: "moonkeeper", 6380: "Sentinel", 6381: "Sentinel, min-replicas-to-write"}
SETTINGS = {6380: "", 6381: "min-replicas-to-write 1\nmin-replicas-max-lag 3\n"}
DOWN_AFTER_MS = 5000  # equal to the example's ttl_ms
FAULT_SECONDS, CLIENT_TIMEOUT = 15, 0.25


def locate(port, sentinels):
    if port == PORT:
        return ADDRESS
    answers = (
        ask(host, SENTINEL, "SENTINEL", "get-master-addr-by-name", port) for host in sentinels
    )
    return next((answer[0] for answer in answers if answer), None)


def run_client(port, name, *sentinels):
    """Prints the value and the time of each acknowledged write until it is terminated."""
    numbers = itertools.count()
    while True:
        with contextlib.suppress(OSError, RedisError):
            with Connection(
                locate(int(port), sentinels), int(port), timeout=CLIENT_TIMEOUT
            ) as redis:
                while True:
                    value = f"{name}{next(numbers)}"
                    redis.call("RPUSH", "values", value)
                    print(value, time.monotonic(), flush=True)
                    time.sleep(0.01)
        time.sleep(0.01)


class Experiment:
    def __init__(self, hosts, stack):
        self.hosts = hosts
        self.groups = {PORT: stack.enter_context(start_example(hosts))}
        first = self.groups[PORT].wait_primary()
        for port, settings in SETTINGS.items():
            self.groups[port] = stack.enter_context(
                Servers(
                    hosts,
                    port,
                    lambda host, p=port, s=settings: COMMON
                    + s
                    + ("" if host is first else f"replicaof {first.host} {p}"),
                )
            )
        monitors = "".join(
            f"sentinel monitor {port} {first.host} {port} 2\nsentinel failover-timeout {port} 10000\n"
            f"sentinel down-after-milliseconds {port} {DOWN_AFTER_MS}\n"
            for port in SETTINGS
        )
        self.sentinels = stack.enter_context(
            Servers(hosts, SENTINEL, lambda host: monitors, flags=["--sentinel"])
        )

    def sentinels_agree(self, port, primary):
        views = [
            ask(host.host, SENTINEL, "SENTINEL", "master", port) or [] for host in self.hosts.nodes
        ]
        expected = {
            "ip": primary.host,
            "flags": "master",
            "num-slaves": "2",
            "num-other-sentinels": "2",
        }
        return all(expected.items() <= dict(zip(view[::2], view[1::2])).items() for view in views)

    def settle(self):
        """Moves all primaries to the host that has the first of Sentinel's, and returns that host."""
        for host in self.hosts.nodes:
            host.heal()
        for servers in self.groups.values():
            servers.start_missing()
        self.hosts.wait_settled(SECONDS)
        primaries = {port: servers.wait_primary() for port, servers in self.groups.items()}
        target = primaries[6380]
        for port in SETTINGS:
            wait_until(
                lambda p=port: self.sentinels_agree(p, self.groups[p].wait_primary()),
                SECONDS,
                "Sentinel",
            )
        while self.groups[6381].wait_primary() is not target:
            for host in self.hosts.nodes:
                ask(
                    host.host,
                    6381,
                    "CONFIG",
                    "SET",
                    "replica-priority",
                    1 if host is target else 100,
                )
            ask(target.host, SENTINEL, "SENTINEL", "failover", 6381)
            time.sleep(
                12
            )  # Sentinel learns the priorities, and demotes the old primary, only after 10 s.
        wait_until(
            lambda: self.groups[PORT].find_primary() is target
            or target.moonkeeper("singletons", "move", "redis", target.name).returncode == 0,
            SECONDS,
            "the move",
        )
        time.sleep(
            21
        )  # Sentinel refuses a failover for twice the failover-timeout after the last one.
        assert all(
            servers.wait_primary() is target for servers in self.groups.values()
        ), "the primaries have moved"
        return target

    def start_client(self, port, name, host):
        sentinels = (
            [host.host] if name == "near" else [other.host for other in self.hosts.others(host)]
        )
        argv = [
            sys.executable,
            os.path.abspath(__file__),
            BINARY,
            "--client",
            str(port),
            name,
            *sentinels,
        ]
        return subprocess.Popen(
            host.command(argv) if name == "near" else argv,
            stdout=subprocess.PIPE,
            text=True,
            pipesize=1 << 20,
        )

    def run_trial(self, fault):
        """Returns the outage of the outside client in seconds and the number of lost writes, by port."""
        primary = self.settle()
        for port in self.groups:
            ask(primary.host, port, "DEL", "values")
        clients = {
            (port, name): self.start_client(port, name, primary)
            for port in self.groups
            for name in ("near", "far")
        }
        for client in clients.values():
            client.stdout.readline()
        time.sleep(1)
        fault(self, primary)
        time.sleep(FAULT_SECONDS)
        for client in clients.values():
            client.terminate()
        end = time.monotonic()
        writes = {key: [line.split() for line in client.stdout] for key, client in clients.items()}
        for client in clients.values():
            client.communicate()
        results = {}
        for port, servers in self.groups.items():
            successor = servers.wait_primary(self.hosts.others(primary))
            stored = set(ask(successor.host, port, "LRANGE", "values", 0, -1))
            times = [float(at) for _, at in writes[port, "far"]] + [end]
            results[port] = (
                max(b - a for a, b in zip(times, times[1:])),
                sum(value not in stored for value, _ in writes[port, "near"] + writes[port, "far"]),
            )
        return results

    def measure_idle(self, seconds):
        """Returns the CPU time of moonkeeper and of Sentinel, as a percentage of a core per host."""
        self.settle()
        for host in self.hosts.nodes:  # Each of the two now manages one group.
            ask(host.host, SENTINEL, "SENTINEL", "remove", 6381)
        pids = (
            [pid for host in self.hosts.nodes for pid in process_tree(host.guardian_pid())],
            [process.pid for process in self.sentinels.processes.values()],
        )
        before = [cpu_seconds(group) for group in pids]
        time.sleep(seconds)
        return [
            100 * (cpu_seconds(group) - start) / seconds / len(self.hosts.nodes)
            for group, start in zip(pids, before)
        ]


def cpu_seconds(pids):
    return (
        sum(
            int(path.read_text().split()[0])
            for pid in pids
            for path in pathlib.Path(f"/proc/{pid}/task").glob("*/schedstat")
        )
        / 1e9
    )


def kill_redis(experiment, host):
    for servers in experiment.groups.values():
        servers.kill(host)


FAULTS = {"Crash of Redis": kill_redis, "Partition": lambda experiment, host: host.cut()}


def run():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3, help="trials per fault (default: 3)")
    parser.add_argument(
        "--idle", type=int, default=60, metavar="SECONDS", help="length of the CPU measurement"
    )
    options = parser.parse_args(sys.argv[2:])
    in_namespaces()
    with Hosts(BINARY) as hosts, contextlib.ExitStack() as stack:
        create_cluster(hosts)
        experiment = Experiment(hosts, stack)
        print("Median seconds of outage / median acknowledged writes lost\n")
        print(f"| Fault | {' | '.join(GROUPS.values())} |\n|---|---:|---:|---:|")
        for name, fault in FAULTS.items() if options.rounds > 0 else ():
            trials = [experiment.run_trial(fault) for _ in range(options.rounds)]
            cells = (
                "{:.2f} / {:.0f}".format(
                    *(statistics.median(trial[port][i] for trial in trials) for i in (0, 1))
                )
                for port in GROUPS
            )
            print(f"| {name} | {' | '.join(cells)} |", flush=True)
        ours, theirs = experiment.measure_idle(options.idle)
        print(
            f"\nIdle CPU time per host: moonkeeper {ours:.2f}%, Sentinel {theirs:.2f}%, ratio {ours / theirs:.2f}"
        )
        checked(hosts.nodes[0].moonkeeper("status"))


if __name__ == "__main__":
    if sys.argv[2:3] == ["--client"]:
        run_client(*sys.argv[3:])
    run()
