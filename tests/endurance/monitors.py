"""Checks of outage reporting, of drained nodes and of resource use."""
import collections
import contextlib
import os
import pathlib
import re
import statistics
import threading
import time

from apps import ADDRESSES, UNITS
from web_service import MOUNT_POINT, is_mounted
from workloads import Activity

OUTAGE_S = 15
SUSPECT_S = 3  # time without progress after which `status` is polled
REPLIES_MIN = 8
MEMORY_LIMIT_KIB = 256 << 10
# The growth is meaningful only if the first half of the run fills the history and includes snapshots.
GROWTH_RUN_S = 1800
GROWTH_FACTOR, GROWTH_KIB, GROWTH_DESCRIPTORS = 1.1, 8 << 10, 32
GROWTH_DISK_KIB = (
    160 << 10
)  # The log grows until it has snapshot.hold_bytes, and is compacted in whole segments.


class OutageMonitor(Activity):
    """Fails if a service makes no progress for OUTAGE_S and `status` reports nothing in that period.

    The period must contain several replies, so that a stall of the test itself does not count."""

    interval_s = 1

    def __init__(self, administrator, services, log):
        super().__init__("status")
        self.administrator, self.services, self.log = administrator, services, log
        self.report_times = collections.defaultdict(float)  # time of the last report, by service
        self.start_times = collections.deque(maxlen=REPLIES_MIN)  # of the latest commands
        self.longest = collections.defaultdict(float)  # seconds without progress, by service
        self.reported = set()  # (service, start time) of the outages longer than OUTAGE_S

    def step(self):
        start_time = time.monotonic()
        if all(start_time - service.progress_time < SUSPECT_S for service in self.services):
            return
        status = self.administrator.run("status")
        self.log(
            f"status exited with {status.returncode}\n{status.stdout}{status.stderr}", echo=False
        )
        self.start_times.append(start_time)
        for service in self.services:
            if (
                status.returncode != 0
                or service.outage_warning
                and service.outage_warning in status.stdout
            ):
                self.report_times[service.name] = time.monotonic()
            self.check(service.name, service.progress_time, status.stdout)

    def check(self, name, progress_time, output):
        now, silent_since = self.start_times[-1], max(progress_time, self.report_times[name])
        replies = sum(start_time > silent_since for start_time in self.start_times)
        assert (
            now - silent_since <= OUTAGE_S or replies < REPLIES_MIN
        ), f"{name} has made no progress for {now - progress_time:.0f} s, but status does not report it:\n{output}"
        self.longest[name] = max(self.longest[name], now - progress_time)
        if now - progress_time > OUTAGE_S and self.report_times[name] > progress_time:
            self.reported.add((name, progress_time))


def find_work(host):
    """Returns the names of the work that is on a host, without asking its node."""
    work = ["nginx"] if host.processes("nginx.service") else []
    for pid in (pid for unit in UNITS for pid in host.processes(unit)):
        with contextlib.suppress(OSError):  # The process has exited.
            if job := re.search(
                rb"CRON_JOB=([^\0]+)", pathlib.Path(f"/proc/{pid}/environ").read_bytes()
            ):
                work.append(f"the cron job {job[1].decode()}")
    with contextlib.suppress(OSError):  # The host is down.
        local = pathlib.Path(f"/proc/{host.init_pid}/net/fib_trie").read_text().split()
        work += [f"the {name}" for name, address in ADDRESSES.items() if address in local]
    return work + [MOUNT_POINT] * is_mounted(host)


class DrainMonitor(Activity):
    """Fails if a drained host has any work. Even a short cron run lasts for several intervals."""

    def __init__(self):
        super().__init__("drain")
        self.host, self.lock = None, threading.Lock()

    @contextlib.contextmanager
    def watch(self, host):
        self.host = host
        self.step()
        yield
        with self.lock:  # No check may still be in progress when the host is undrained.
            self.host = None

    def step(self):
        with self.lock:
            if self.host:
                work = find_work(self.host)
                assert not work, f"{self.host.name} is drained, but has {', '.join(work)}"
                self.record_progress()


def measure_disk_kib(directory):
    blocks = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                blocks += os.lstat(os.path.join(parent, name)).st_blocks
    return blocks // 2


class ResourceMonitor(Activity):
    """Limits the memory of all nodes, and detects growth on the host that is never restarted."""

    interval_s = 5

    def __init__(self, hosts, survivor, data_directory, log):
        super().__init__("resources")
        self.hosts, self.survivor, self.data_directory, self.log = (
            hosts,
            survivor,
            data_directory,
            log,
        )
        self.samples = []  # (KiB, open descriptors, KiB on disk) of the survivor

    def step(self):
        for host in self.hosts.nodes:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # The node is down.
                kib, descriptors = host.private_kib(), len(
                    os.listdir(f"/proc/{host.node_pid()}/fd")
                )
                self.log(f"{host.name} uses {kib} KiB and {descriptors} descriptors", echo=False)
                assert kib < MEMORY_LIMIT_KIB, f"{host.name} uses {kib} KiB"
                if host is self.survivor:
                    self.samples.append((kib, descriptors, measure_disk_kib(self.data_directory)))

    def check_growth(self, seconds):
        """Compares the two halves of the run, and returns a summary. It uses the median number of descriptors,
        because faults leave abandoned connections for a while."""
        middle = len(self.samples) // 2
        (old_kib, old_descriptors, old_disk_kib), (kib, descriptors, disk_kib) = (
            (
                max(s[0] for s in half),
                statistics.median_high(s[1] for s in half),
                max(s[2] for s in half),
            )
            for half in (self.samples[:middle], self.samples[middle:])
        )
        summary = (
            f"{self.survivor.name} peaked at {old_kib >> 10} MiB in the first half and {kib >> 10} MiB in the "
            f"second, with a median of {old_descriptors} and {descriptors} descriptors, and at most "
            f"{old_disk_kib >> 10} and {disk_kib >> 10} MiB on disk"
        )
        if seconds < GROWTH_RUN_S:
            return f"{summary} (growth is not checked in runs shorter than {GROWTH_RUN_S // 60} minutes)"
        assert kib <= old_kib * GROWTH_FACTOR + GROWTH_KIB, f"memory is growing: {summary}"
        assert (
            descriptors <= old_descriptors + GROWTH_DESCRIPTORS
        ), f"descriptors are leaking: {summary}"
        assert (
            disk_kib <= old_disk_kib * GROWTH_FACTOR + GROWTH_DISK_KIB
        ), f"disk usage is growing: {summary}"
        return summary
