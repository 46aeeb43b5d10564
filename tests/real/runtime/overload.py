#!/usr/bin/env python3
"""Checks the precautions against greedy programs. tests/vm/ tests their effect."""
import os
import pathlib
import re
import resource
import shutil
import subprocess
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import TIMEOUT, Cluster, wait_until  # noqa: E402
from command import BINARY, environment, main, moonkeeper  # noqa: E402

USUAL_LIMIT_BYTES = 8 << 20
WARNING = "cannot lock a supervisor in memory"
JOBS = "worker", "cron", "task", "urgent"
# Each program writes its own PID and that of its supervisor to a file.
APPS = """
{ script = "bundled:worker", config = { workers = { { name = "w", argv = { REPORT, "worker" } } } } },
{ script = "bundled:tasks", config = { finish_ms = 0, kinds = { task = { argv = { REPORT, "task" } } } } },
{ script = "bundled:cron", config = { finish_ms = 0, jobs = {
  { name = "cron", schedule = "0 0 29 2 *", argv = { REPORT, "cron" } },
  { name = "urgent", schedule = "0 0 29 2 *", argv = { REPORT, "urgent" }, nice = 0 } } } }
"""


def limit_locked_memory(size_bytes):
    """Returns the prefix of a command line."""
    prefix = ["prlimit", f"--memlock={size_bytes}"]
    if os.geteuid() == 0:
        prefix += ["setpriv", "--bounding-set=-ipc_lock", "--inh-caps=-ipc_lock"]
    return prefix


def list_locked_code(smaps):
    """Returns the file names of the executable mappings that are locked and entirely resident."""
    names = set()
    for path, text in re.findall(r"^\S+ r-xp .* (/.*)\n((?:[A-Z].*\n)+)", smaps, re.MULTILINE):
        fields = {name: values for name, *values in map(str.split, text.splitlines())}
        if "lo" in fields["VmFlags:"] and fields["Rss:"] == fields["Size:"]:
            names.add(os.path.basename(path))
    return names


def oom_score(pid):
    return int(pathlib.Path(f"/proc/{pid}/oom_score_adj").read_text())


def nice_value(pid):
    return os.getpriority(os.PRIO_PROCESS, pid)


class Overload(unittest.TestCase):
    def setUp(self):
        self.directory = self.enterContext(tempfile.TemporaryDirectory(prefix="moonkeeper-"))

    def require_memory_locks(self):
        if re.search(rb"__[amt]san_init", pathlib.Path(BINARY).read_bytes()):
            self.skipTest("sanitizers ignore mlock()")

    def start_jobs(self, wrapper=()):
        """Starts self.node. Maps each job to the PIDs of its program and its supervisor."""
        script = f"cd {self.directory}; echo $$ $PPID >$0.new; mv $0.new $0; exec sleep 999"
        cluster = Cluster(BINARY, 1, apps=APPS.replace("REPORT", f'"sh", "-c", "{script}"'))
        cluster.wrapper = wrapper
        self.node = self.enterContext(cluster).nodes[0]
        for line in "cron run cron", "cron run urgent", "tasks submit task":
            argv = [*line.split(), "--endpoints", self.node.address()]
            wait_until(lambda: moonkeeper(*argv).returncode == 0, TIMEOUT, line)
        pids = {}
        for job in JOBS:
            path = pathlib.Path(self.directory, job)
            wait_until(path.exists, TIMEOUT, f"{job} to start")
            pids[job] = [int(pid) for pid in path.read_text().split()]
        return pids

    def run_under_lock(self, command, script):
        argv = [*command, "lock", "--endpoints", self.node.address(), "a", "--", "sh", "-c", script]
        return subprocess.run(
            argv, env=environment(), capture_output=True, text=True, timeout=TIMEOUT, check=True
        )

    def test_programs_rank_below_the_node_and_their_supervisors(self):
        own = os.getpid()
        increments = {"worker": 0, "cron": 10, "task": 10, "urgent": 0}
        for job, (program, supervisor) in self.start_jobs().items():
            with self.subTest(job):
                self.assertEqual(nice_value(program), min(nice_value(own) + increments[job], 19))
                self.assertEqual(nice_value(supervisor), nice_value(own))
                self.assertEqual(oom_score(program), min(oom_score(own) + 500, 1000))
                self.assertEqual(oom_score(supervisor), oom_score(own))
        command = self.run_under_lock([BINARY], "cat /proc/self/oom_score_adj")
        self.assertEqual(int(command.stdout), oom_score(own))

    def test_code_is_locked_within_the_usual_limit_even_without_the_helper(self):
        self.require_memory_locks()
        if 0 <= resource.getrlimit(resource.RLIMIT_MEMLOCK)[1] < USUAL_LIMIT_BYTES:
            self.skipTest("requires ulimit -l 8192")
        self.node = self.enterContext(Cluster(BINARY, 1)).nodes[0]
        supervisor, monitor = "$PPID", "$(cut -d' ' -f4 /proc/$PPID/stat)"
        for binary in BINARY, shutil.copy(BINARY, self.directory):
            for pid in supervisor, monitor:
                command = [*limit_locked_memory(USUAL_LIMIT_BYTES), binary]
                result = self.run_under_lock(command, f"cd /proc/{pid}; readlink exe; cat smaps")
                executable, smaps = result.stdout.split("\n", 1)
                self.assertEqual(result.stderr, "")
                self.assertIn(os.path.basename(executable), list_locked_code(smaps))
                self.assertIn("libc.so.6", list_locked_code(smaps))

    def test_programs_run_with_one_warning_if_memory_cannot_be_locked(self):
        self.require_memory_locks()
        self.start_jobs(limit_locked_memory(0))
        result = self.run_under_lock([*limit_locked_memory(0), BINARY], "true")
        self.assertEqual(result.stderr.count(WARNING), 1)
        self.node.stop()
        self.assertEqual(pathlib.Path(self.node.log).read_text().count(WARNING), 1)


if __name__ == "__main__":
    main()
