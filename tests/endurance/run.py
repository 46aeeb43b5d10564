#!/usr/bin/env python3
"""Runs cron, a virtual IP, a subscription and gRPC clients on three hosts under random faults.

See README.md in this directory. Requires root."""
import argparse
import collections
import os
import random
import re
import sys
import time

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
import apps  # noqa: E402
import faults  # noqa: E402
import journal  # noqa: E402
import monitors  # noqa: E402
import workloads  # noqa: E402
from hosts import Hosts, in_namespaces  # noqa: E402
from virtual_ip import checked, create_cluster  # noqa: E402

ROUND_TRIP_MS = 2  # between the availability zones of a region
RECOVERY_S = 120


class Endurance:
    def __init__(self, hosts, seed):
        self.hosts, self.rng, self.start_time = hosts, random.Random(seed), time.monotonic()
        self.timeline = open(os.path.join(hosts.directory, "timeline.log"), "w", buffering=1, encoding="utf-8")
        self.log(f"seed {seed}, files in {hosts.directory}")
        create_cluster(hosts)
        self.administrator = administrator = apps.Administrator(hosts)
        for name in apps.SOURCES:
            checked(administrator.deploy(name, "--trial", "0"))
        survivor = self.rng.choice(hosts.nodes)
        self.faults = faults.Faults(administrator, self.rng, survivor, self.log, self.wait)
        self.fault_counts, self.pids = collections.Counter(), {host: host.node_pid() for host in hosts.nodes}

        revisions = workloads.Revisions()
        self.writers = [workloads.CounterWriter(administrator, i, revisions) for i in range(len(hosts.nodes))]
        self.reader, self.journal = workloads.Reader(administrator, self.writers), workloads.JournalWriter(hosts)
        self.watcher, self.subscriber = workloads.Watcher(administrator, revisions), workloads.Subscriber(revisions)
        self.short_job, self.long_job = (workloads.CronObserver(hosts, job) for job in apps.JOBS)
        self.address = workloads.AddressObserver(hosts)
        self.services = [*self.writers, self.reader, self.journal, self.watcher, self.subscriber, self.short_job,
                         self.address]
        self.outages = monitors.OutageMonitor(administrator, self.services, self.log)
        self.memory = monitors.MemoryMonitor(hosts, survivor, self.log)
        self.activities = [*self.services, self.long_job, workloads.CronTrigger(administrator, "short"), self.outages,
                           self.memory]

    def log(self, text, echo=True):
        line = f"{time.strftime('%H:%M:%S', time.gmtime())} {text}\n"
        self.timeline.write(line)
        if echo:
            print(line, end="", flush=True)

    def wait(self, seconds):
        """Lets the workloads run, and raises the first failure of a check."""
        end = time.monotonic() + seconds
        while (remaining := end - time.monotonic()) > 0:
            time.sleep(min(remaining, 0.25))
            for activity in self.activities:
                if activity.failure:
                    raise AssertionError(f"{activity.name}: {activity.failure}") from activity.failure

    def await_none(self, find_pending, what):
        """Waits until find_pending() returns an empty list."""
        end = time.monotonic() + RECOVERY_S
        while pending := find_pending():
            assert time.monotonic() < end, f"no {what} within {RECOVERY_S} s: {', '.join(pending)}"
            self.wait(1)

    def await_recovery(self):
        """Waits until the cluster is healthy and every service has made progress."""
        def find_problems():
            status = self.administrator.run("status")
            return [status.stdout + status.stderr] if status.returncode != 0 else []
        self.await_none(find_problems, "healthy status")
        since = time.monotonic()
        self.await_none(lambda: [s.name for s in self.services if s.progress_time < since], "progress")
        for host in self.hosts.nodes:
            assert host in self.faults.restarted or host.node_pid() == self.pids[host], f"{host.name} has crashed"
            self.pids[host] = host.node_pid()
        self.faults.restarted.clear()

    def inject_faults(self, seconds, names):
        """Injects the faults in rounds, each of which contains every fault once."""
        end, pending = time.monotonic() + seconds, []
        while time.monotonic() < end:
            pending = pending or self.rng.sample(names, len(names))
            name = pending.pop()
            self.log(name.replace("_", " "))
            getattr(self.faults, name)()
            self.fault_counts[name] += 1
            self.await_recovery()
            self.wait(self.rng.uniform(0, 3))

    def check_delivery(self):
        """Stops the writers, and checks that every acknowledged write has reached every consumer."""
        writers = [*self.writers, self.journal]
        for activity in self.outages, *writers:
            activity.stopping.set()
        self.await_none(lambda: [writer.name for writer in writers if writer.is_alive()], "reply")
        self.await_none(lambda: [consumer.name for consumer in (self.watcher, self.subscriber) if any(
            consumer.changes.latest.get(writer.key, 0) < writer.count for writer in self.writers)], "delivery")
        journal.check(self.hosts, [self.journal.writer], RECOVERY_S)
        self.wait(2 * self.memory.interval_s if len(self.memory.samples) < 2 else 1)
        self.await_none(lambda: [] if self.long_job.count else [self.long_job.name], "scheduled run")

    def print_summary(self, memory):
        counts = ", ".join(f"{count} {name.replace('_', ' ')}" for name, count in sorted(self.fault_counts.items()))
        longest = ", ".join(f"{name} {seconds:.0f} s" for name, seconds in self.outages.longest.items())
        print(f"""
passed after {time.monotonic() - self.start_time:.0f} s
faults: {self.fault_counts.total()} ({counts})
writes: {sum(writer.count for writer in self.writers)} over gRPC and {self.journal.count} to the journal; none lost
reads: {self.reader.count}; none stale
changes: {self.watcher.count} watched and {self.subscriber.count} delivered by the subscription \
({self.subscriber.repeated} repeated); none lost or reordered
cron: {self.short_job.count} short and {self.long_job.count} long runs; none overlapped or repeated
virtual IP: {self.address.moves} moves and {self.address.count} answered probes; never two holders
outages: {len(self.outages.reported)} longer than {monitors.OUTAGE_S} s, counted per service; all reported by status
longest outages: {longest or f"all below {monitors.SUSPECT_S} s"}
memory: {memory}""")

    def run(self, seconds, names):
        for activity in self.activities:
            activity.start()
        try:
            self.await_recovery()
            self.inject_faults(seconds, names)
            self.check_delivery()
            self.print_summary(self.memory.check_growth(seconds))
        except Exception as error:
            self.log(f"FAILED: {error}")
            for command in "status", "events":
                self.log(f"{command}\n{self.administrator.run(command).stdout}", echo=False)
            raise
        finally:
            for activity in self.activities:
                activity.stopping.set()


def duration(text):
    match = re.fullmatch(r"([1-9]\d*)([smh]?)", text)
    if not match:
        raise argparse.ArgumentTypeError(f'"{text}" is not a duration such as 90s, 10m or 1h')
    return int(match[1]) * {"": 1, "s": 1, "m": 60, "h": 3600}[match[2]]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binary")
    parser.add_argument("--for", dest="seconds", type=duration, default="10m", metavar="TIME",
                        help="time during which faults are started (default: 10m)")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32),
                        help="seed of the sequence of faults (default: random)")
    parser.add_argument("--faults", nargs="+", choices=faults.NAMES, default=faults.NAMES, metavar="NAME",
                        help=f"faults to inject (default: {', '.join(faults.NAMES)})")
    options = parser.parse_args()
    in_namespaces()
    with Hosts(options.binary) as hosts:
        hosts.route_through_delay(hosts.nodes)
        with hosts.round_trip(ROUND_TRIP_MS):
            Endurance(hosts, options.seed).run(options.seconds, options.faults)


if __name__ == "__main__":
    main()
