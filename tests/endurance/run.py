#!/usr/bin/env python3
"""Runs the bundled apps and their clients on three systemd hosts under random faults.

It has the requirements and variables of lib/systemd_hosts.py, including root.

Each round injects every fault in faults.py once, in random order. The node on one host is never
restarted, so that resource leaks have time to become visible. The seed determines the sequence
of faults, but not the timing of the processes. The run stops at the first violation of these
checks:

- Data. No acknowledged write is lost or applied twice, and no read is stale. A watch and a
  durable subscription deliver every write in order.
- Leases. Each of 1,000 etcd leases lasts for its TTL after its last acknowledged renewal. An
  abandoned lease expires within a minute, not counting outages.
- Exclusivity. Cron runs neither overlap nor repeat, and use the right account. The service and
  the virtual IP address have at most one holder, and a drained node has no work. Shared file
  locks, the mount tables and ARP probes provide the evidence.
- Availability. Every service makes progress during a long fault that leaves a quorum, and within
  three minutes after any fault. No node or runner crashes by itself. A short loss of the carrier
  does not stop the service.
- Reporting. `status` reports every outage of 15 seconds, and names a host that is off or that
  fails the service.
- Deployments. A working version is accepted, and a broken version is rolled back.
- Backups. Each scheduled backup passes `backup --verify`, and backups continue after the faults.
- Resources. Each node uses less than 256 MiB. In a run of at least 30 minutes, memory, file
  descriptors and disk usage level off."""
import argparse
import collections
import os
import pathlib
import random
import re
import shutil
import sys
import tempfile
import time

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
import apps  # noqa: E402
import faults  # noqa: E402
import journal  # noqa: E402
import leases  # noqa: E402
import monitors  # noqa: E402
import workloads  # noqa: E402
from systemd_hosts import Hosts, enter_namespaces  # noqa: E402
from virtual_ip import checked  # noqa: E402

ROUND_TRIP_MS = 2  # between the availability zones of a region
RECOVERY_S = 180  # A long job that is overdue is reported until its next run has succeeded.
TRIGGERED_JOBS = "short", "batch-short"


class Endurance:
    def __init__(self, hosts, directory, seed):
        self.hosts, self.rng, self.start_time = hosts, random.Random(seed), time.monotonic()
        self.timeline = open(directory / "timeline.log", "w", buffering=1, encoding="utf-8")
        self.log(f"seed {seed}, files in {directory}")
        self.administrator = administrator = apps.Administrator(hosts)
        survivor = self.rng.choice(hosts.nodes)
        self.faults = faults.Faults(administrator, self.rng, survivor, self)
        self.fault_counts, self.pids = collections.Counter(), self.find_pids()

        revisions = workloads.Revisions()
        self.writers = [
            workloads.CounterWriter(administrator, i, revisions) for i in range(len(hosts.nodes))
        ]
        self.reader, self.journal = workloads.Reader(
            administrator, self.writers
        ), workloads.JournalWriter(hosts)
        self.watcher, self.subscriber = workloads.Watcher(
            administrator, revisions
        ), workloads.Subscriber(revisions)
        self.leases = leases.LeaseKeeper(administrator, self.faults.quorum_clock)
        self.jobs = {job: workloads.CronObserver(directory, job) for job in apps.JOBS}
        self.address, self.group = workloads.AddressObserver(hosts), workloads.ServiceObserver(
            hosts, directory
        )
        self.backups = workloads.BackupObserver(administrator, directory)
        self.services = [
            *self.writers,
            self.reader,
            self.journal,
            self.watcher,
            self.subscriber,
            self.leases,
            *(self.jobs[job] for job in TRIGGERED_JOBS),
            self.address,
            self.group,
        ]
        self.outages = monitors.OutageMonitor(administrator, self.services, self.log)
        self.resources = monitors.ResourceMonitor(
            hosts, survivor, directory / survivor.name, self.log
        )
        self.activities = {
            *self.services,
            *self.jobs.values(),
            self.backups,
            self.outages,
            self.resources,
            self.faults.drain_monitor,
            *(workloads.CronTrigger(administrator, job) for job in TRIGGERED_JOBS),
        }

    def find_pids(self):
        """Returns the PIDs of the nodes and the runners, by host and unit."""
        return {
            (host, unit): host.main_pid(unit) if unit in apps.RUNNERS else host.node_pid()
            for host in self.hosts.nodes
            for unit in apps.UNITS
        }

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
                    raise AssertionError(
                        f"{activity.name}: {activity.failure}"
                    ) from activity.failure

    def await_none(self, find_pending, what, seconds=RECOVERY_S):
        """Waits until find_pending() returns an empty list."""
        end = time.monotonic() + seconds
        while pending := find_pending():
            assert time.monotonic() < end, f"no {what} within {seconds} s: {', '.join(pending)}"
            self.wait(1)

    def await_progress(self, seconds):
        since = time.monotonic()
        self.await_none(
            lambda: [s.name for s in self.services if s.progress_time < since], "progress", seconds
        )

    def await_recovery(self):
        """Waits until the cluster is healthy and every service has made progress."""

        def find_problems():
            status = self.administrator.run("status")
            return [status.stdout + status.stderr] if status.returncode != 0 else []

        self.await_none(find_problems, "healthy status")
        self.await_progress(RECOVERY_S)
        old_pids, self.pids = self.pids, self.find_pids()
        for (host, unit), pid in self.pids.items():
            assert (host, unit) in self.faults.restarted or pid == old_pids[
                host, unit
            ], f"{unit} crashed on {host.name}"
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
        writers, backups = [*self.writers, self.journal], self.backups.count
        for activity in self.outages, *writers:
            activity.stopping.set()
        self.await_none(lambda: [writer.name for writer in writers if writer.is_alive()], "reply")
        self.await_none(
            lambda: [
                consumer.name
                for consumer in (self.watcher, self.subscriber)
                if any(
                    consumer.changes.latest.get(writer.key, 0) < writer.count
                    for writer in self.writers
                )
            ],
            "delivery",
        )
        journal.check(self.hosts, [self.journal.writer], RECOVERY_S)
        self.wait(2 * self.resources.interval_s if len(self.resources.samples) < 2 else 1)
        self.await_none(
            lambda: [job.name for job in self.jobs.values() if not job.count], "scheduled run"
        )
        self.await_none(lambda: [] if self.leases.expired else [self.leases.name], "expiration")
        self.await_none(lambda: [self.backups.name] * (self.backups.count == backups), "new file")

    def print_summary(self, resources):
        counts = ", ".join(
            f"{count} {name.replace('_', ' ')}" for name, count in sorted(self.fault_counts.items())
        )
        runs = ", ".join(f"{job.count} {name}" for name, job in self.jobs.items())
        longest = ", ".join(
            f"{name} {seconds:.0f} s" for name, seconds in self.outages.longest.items()
        )
        print(
            f"""
passed after {time.monotonic() - self.start_time:.0f} s
faults: {self.fault_counts.total()} ({counts})
writes: {sum(writer.count for writer in self.writers)} over gRPC and {self.journal.count} to the journal; none lost
reads: {self.reader.count}; none stale
changes: {self.watcher.count} watched and {self.subscriber.count} delivered by the subscription \
({self.subscriber.repeated} repeated); none lost or reordered
leases: {self.leases.renewals} renewals of {leases.COUNT} leases; {self.leases.expired} expired after being abandoned \
and {self.leases.lapsed} during outages; none early
cron runs: {runs}; none overlapped, repeated or had the wrong account
backups: {self.backups.count}; all verified
service group: {self.group.starts} starts and {self.group.count} answered requests; never on two hosts
drains: {self.faults.drain_monitor.count} inspections of drained hosts; no work found
virtual IP: {self.address.moves} moves and {self.address.count} answered probes; never two holders
outages: {len(self.outages.reported)} longer than {monitors.OUTAGE_S} s, counted per service; all reported by status
longest outages: {longest or f"all below {monitors.SUSPECT_S} s"}
resources: {resources}"""
        )

    def run(self, seconds, names):
        try:
            for name in apps.SOURCES:
                checked(self.administrator.deploy(name, "--trial", "0"))
            for activity in self.activities:
                activity.start()
            self.await_none(
                lambda: [self.leases.name] * (len(self.leases.held) < leases.COUNT), "full set"
            )
            self.await_recovery()
            self.inject_faults(seconds, names)
            self.check_delivery()
            self.print_summary(self.resources.check_growth(seconds))
        except Exception as error:
            self.log(f"FAILED: {error}")
            for command in "status", "events":
                self.log(f"{command}\n{self.administrator.run(command).stdout}", echo=False)
            raise
        finally:
            for activity in self.activities:
                activity.stopping.set()


def save_journals(hosts, directory):
    for host in hosts.nodes:
        with open(directory / f"{host.name}.log", "wb") as file:
            host.print_journal(file)


def duration(text):
    match = re.fullmatch(r"([1-9]\d*)([smh]?)", text)
    if not match:
        raise argparse.ArgumentTypeError(f'"{text}" is not a duration such as 90s, 10m or 1h')
    return int(match[1]) * {"": 1, "s": 1, "m": 60, "h": 3600}[match[2]]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binary")
    parser.add_argument(
        "--for",
        dest="seconds",
        type=duration,
        default="10m",
        metavar="TIME",
        help="time during which faults are started (default: 10m)",
    )
    parser.add_argument(
        "--seed",
        type=int,
        default=random.randrange(1 << 32),
        help="seed of the sequence of faults (default: random)",
    )
    parser.add_argument(
        "--faults",
        nargs="+",
        choices=faults.NAMES,
        default=faults.NAMES,
        metavar="NAME",
        help=f"faults to inject (default: {', '.join(faults.NAMES)})",
    )
    options = parser.parse_args()
    enter_namespaces(downloads=("nginx",))
    directory, hosts = pathlib.Path(tempfile.mkdtemp(prefix="moonkeeper-endurance-")), Hosts()
    apps.mount_directories(hosts, directory)
    with hosts:
        try:
            hosts.route_through_delay(hosts.nodes)
            with hosts.round_trip(ROUND_TRIP_MS):
                hosts.create_cluster()
                hosts.each(apps.prepare_host)
                hosts.wait_settled()
                Endurance(hosts, directory, options.seed).run(options.seconds, options.faults)
        except BaseException:
            save_journals(hosts, directory)
            print(f"left for inspection: {directory}", file=sys.stderr)
            raise
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
