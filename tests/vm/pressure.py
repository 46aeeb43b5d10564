#!/usr/bin/env python3
"""Tests exclusive work on a host whose memory, CPU or processes a cron job exhausts.

Three hosts create a cluster, and `n1` then moves into a guest with one CPU, 256 MiB of memory,
no swap and a throttled disk. Before each run, the guest takes over a leader program, a worker, a
worker of a runner and a command of `moonkeeper lock`. A cron job then exhausts one resource. The
tests of overlap use short leases. The tests of interruption use an election timeout of 3 s and
longer leases, because emulation alone can stall the node for a second.

A guest that waits for a CPU loses its leases, so QEMU runs at a raised priority. After changing
the suite, check that it still finds the overlap in release 0.6.0:

  MK_PACKAGE=/path/to/0.6.0.deb tests/vm/pressure.py build/moonkeeper -f -k without_memory"""
import contextlib
import os
import pathlib
import platform
import select
import shutil
import socket
import subprocess
import sys
import time

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
import command  # noqa: E402
from guest import KERNEL_PACKAGE, QEMU, TIMEOUT, Guest  # noqa: E402
from hosts import skip  # noqa: E402
from observer import Observer  # noqa: E402
from stopwatch import Stopwatch  # noqa: E402
from systemd_hosts import JOURNAL_LINES, HostsTest, main, poll  # noqa: E402

HOG_ADDRESS = "10.0.0.254", 9001
MEMORY_RUNS = 12
LOAD_SECONDS = 30  # Longer than any lease of the work.
WATCH_SECONDS = 3  # Time in which an instance that has outlived its lease can show itself.

NODE_SETTINGS = (
    "limits = { script_budget_ms = 30000 }, "  # Emulation is slow.
    "election_ms = { %(election_ms)d, %(election_ms)d + 200 }, heartbeat_ms = 300,"
)
WORK = {"leader", "worker", "runner", "lock"}
LEADER = 'return { programs = { { name = "leader", argv = { "/opt/work", "leader" } } } }'
# The work is a descendant of the program, in one case outside its process group.
WORKERS = """return { workers = {
  { name = "worker", argv = { "setsid", "--fork", "--wait", "/opt/work", "worker" },
    lease_ms = %(lease_ms)d, prefer = { "n1" } },
  { name = "runner", argv = { "sh", "-c", "/opt/work runner; exit" }, user = "app",
    lease_ms = %(lease_ms)d, prefer = { "n1" } },
} }"""
LOCK_UNIT = """\
[Unit]
StartLimitIntervalSec=0
[Service]
User=moonkeeper
Restart=always
RestartSec=3s
ExecStart=moonkeeper lock work --ttl %(lock_ttl_ms)dms -- sh -c "/opt/work lock; exit"
"""
# The long lease keeps the supervisor from ending the pressure.
JOBS = """
local function job(name, mode, user)
  return { name = name, argv = { "/opt/hog", mode }, user = user, nodes = { "n1" },
    schedule = "0 0 29 2 *", lease_ms = 300000 }
end
return { jobs = {
  job("burst", "burst"), job("limited-burst", "burst", "batch"),
  job("leak", "leak"), job("limited-leak", "leak", "batch"),
  job("processes", "processes"), job("limited-processes", "processes", "batch"),
  job("cpu", "cpu"), job("hold", "hold"),
} }"""
# The settings that conf/guide/other-users.md recommends, scaled to the guest.
LIMITS = "[Service]\nMemoryMax=64M\nMemorySwapMax=0\nTasksMax=100\n"


def prepare_host(host, timing):
    host.sh(["sed", "-i", f"s/^return {{/& {NODE_SETTINGS % timing}/", "/etc/moonkeeper/node.lua"])
    host.sh("systemctl restart moonkeeper")
    for name in "work", "hog":
        source = pathlib.Path(__file__).with_name(f"{name}.c")
        subprocess.run(["cc", "-D_GNU_SOURCE", "-o", host.root / "opt" / name, source], check=True)
    host.write("/etc/systemd/system/lock.service", LOCK_UNIT % timing)
    host.write("/etc/systemd/system/moonkeeper-runner@batch.service.d/limits.conf", LIMITS)
    for user in "app", "batch":
        host.sh(f"useradd {user}; systemctl enable --now moonkeeper-runner@{user}.socket")


def has_ended(hog):
    return bool(select.select([hog], [], [], 0)[0])


class GuestTest(HostsTest):
    """Runs n1 in a virtual machine. A subclass defines `timing`."""

    @classmethod
    def prepare(cls):
        super().prepare()
        first, cls.peer, _ = cls.hosts.nodes
        cls.observer = cls.enterClassContext(contextlib.closing(Observer()))
        cls.hog_server = cls.enterClassContext(socket.create_server(HOG_ADDRESS))
        cls.hog_server.settimeout(TIMEOUT)
        cls.hosts.each(lambda host: prepare_host(host, cls.timing))
        cls.hosts.wait_settled()
        cls.hosts.deploy("leader", "bundled:leader", LEADER)
        cls.hosts.deploy("worker", "bundled:worker", WORKERS % cls.timing)
        cls.hosts.deploy("cron", "bundled:cron", JOBS)
        cls.guest = Guest(first)
        cls.addClassCleanup(cls.guest.close)
        cls.guest.boot()
        cls.guest.sh("systemctl start lock")

    def tearDown(self):
        if command.failure(self)[0]:
            print(self.guest.console.read_text(errors="replace")[-2000:], file=sys.stderr)
            print(
                self.guest.sh(f"journalctl -t moonkeeper --lines={JOURNAL_LINES}"), file=sys.stderr
            )

    def wait_for_work(self):
        """Returns the current instances, as soon as every kind of work is running."""
        now = time.monotonic()
        poll(lambda: {x.name for x in self.observer.running_after(now)} == WORK, "work", TIMEOUT)
        return self.observer.running_after(now)

    def move_work_to_guest(self):
        def is_on_guest(names):
            now = time.monotonic()
            time.sleep(1)
            running = self.observer.running_after(now)
            return names <= {x.name for x in running if x.host == self.guest.host}

        def has_taken_lead():
            self.peer.run("moonkeeper transfer n1")
            return is_on_guest(WORK)

        self.peer.sh("systemctl stop lock")
        # The guest cannot keep the leadership while it is busy catching up.
        poll(lambda: is_on_guest(WORK - {"leader"}), "the work to move to the guest", TIMEOUT)
        poll(has_taken_lead, "the guest to lead", TIMEOUT)
        self.peer.sh("systemctl start lock")

    @contextlib.contextmanager
    def run_hog(self, job):
        """Runs a job until the end of the block. Yields its connection, for has_ended()."""
        self.peer.eventually(f"moonkeeper cron run {job}", TIMEOUT)
        with self.hog_server.accept()[0] as hog:
            hog.settimeout(TIMEOUT)
            self.assertTrue(hog.recv(1), "the job has failed")
            yield hog


class Overlap(GuestTest):
    # The leases are short, so that they expire even if the pressure does not last.
    timing = {"election_ms": 1000, "lease_ms": 4000, "lock_ttl_ms": 5000}

    def work_on_peers(self, since):
        return {x.name for x in self.observer.running_after(since) if x.host != self.guest.host}

    @contextlib.contextmanager
    def assert_no_overlap(self):
        self.move_work_to_guest()
        start = time.monotonic()
        yield start
        self.wait_for_work()
        overlaps = self.observer.overlaps_after(start)
        self.assertFalse(overlaps)

    def exhaust_memory(self, job):
        """Returns the kinds of work that failed over."""
        with self.assert_no_overlap() as start, self.run_hog(job) as hog:

            def is_decided():
                return has_ended(hog) or self.work_on_peers(start) == WORK

            poll(is_decided, "an OOM kill or a failover", TIMEOUT)
            time.sleep(WATCH_SECONDS)
        moved = self.work_on_peers(start)
        print(f"{job}: {time.monotonic() - start:.0f} s, moved {sorted(moved)}", file=sys.stderr)
        return moved

    def test_work_never_overlaps_without_memory(self):
        moved = set()
        for run, job in enumerate(["burst", "leak"] * (MEMORY_RUNS // 2)):
            with self.subTest(run=run, job=job):
                moved |= self.exhaust_memory(job)
        self.assertEqual(moved, WORK, "the pressure was too weak to test every deadline")

    def test_work_never_overlaps_without_processes(self):
        self.addCleanup(self.guest.heal)
        with self.assert_no_overlap() as start, self.run_hog("processes"):
            self.guest.partition()
            poll(lambda: self.work_on_peers(start) == WORK, "a failover", TIMEOUT)
            time.sleep(WATCH_SECONDS)


class Interruption(GuestTest):
    # Under emulation, the start of a program or the kernel's OOM report can take a second.
    timing = {"election_ms": 3000, "lease_ms": 10000, "lock_ttl_ms": 15000}

    def count_oom_kills(self):
        return int(self.guest.sh("grep '^oom_kill ' /proc/vmstat").split()[1])

    @contextlib.contextmanager
    def assert_no_interruption(self):
        self.move_work_to_guest()
        before = self.wait_for_work()
        stopwatch = Stopwatch([self.guest.process.pid])
        yield
        after = self.wait_for_work()
        self.assertEqual(
            after, before, f"the guest waited {stopwatch.measure_wait():.1f} s for a CPU"
        )

    def test_oom_killer_ends_only_the_job(self):
        with self.assert_no_interruption(), self.run_hog("hold") as hog:
            self.guest.sh("echo f >/proc/sysrq-trigger")
            poll(lambda: has_ended(hog), "the OOM kill")
            time.sleep(WATCH_SECONDS)

    def test_job_with_a_memory_limit_interrupts_nothing(self):
        for job in "limited-burst", "limited-leak":
            kills = self.count_oom_kills()
            with self.assert_no_interruption(), self.run_hog(job) as hog:
                poll(lambda: has_ended(hog), "the OOM kill", TIMEOUT)
                time.sleep(WATCH_SECONDS)
            self.assertEqual(self.count_oom_kills(), kills + 1)

    def check_load(self, job):
        with self.assert_no_interruption(), self.run_hog(job) as hog:
            time.sleep(LOAD_SECONDS)
            self.assertFalse(has_ended(hog))

    def test_busy_processes_interrupt_nothing(self):
        self.check_load("cpu")

    def test_leak_of_processes_interrupts_nothing(self):
        self.check_load("processes")
        self.check_load("limited-processes")


if __name__ == "__main__":
    if platform.machine() != "x86_64":
        skip("requires an x86-64 machine")
    if not shutil.which(QEMU):
        skip("requires QEMU: apt-get install qemu-system-x86")
    main(downloads=[KERNEL_PACKAGE])
