#!/usr/bin/env python3
"""Tests the cleanup of files and processes by `moonkeeper test --real`, and the failure output
of simulated tests."""
import os
import re
import shutil
import signal
import stat
import subprocess
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import wait_until  # noqa: E402
from command import BINARY, environment, main  # noqa: E402

HEAD = 'local t = require "moonkeeper.test"\n'
TEST = (
    HEAD
    + """
t.it("a test", function(mode)
  local c <close> = t.cluster {{ n = 3, mode = mode }}
  c:start()
  c:wait_leader()
  {body}
end, {{ modes = {{ "real" }} }})
"""
)


def processes(directory):
    """Returns the PIDs of processes whose command line mentions the directory."""
    found = []
    for pid in filter(str.isdigit, os.listdir("/proc")):
        try:
            with open(f"/proc/{pid}/cmdline", "rb") as f:
                if directory.encode() in f.read() and int(pid) != os.getpid():
                    found.append(int(pid))
        except OSError:
            pass
    return found


def is_memory_holder(pid):
    with open(f"/proc/{pid}/comm") as f:
        return f.read() == "mk-memory\n"


def parent(pid):
    with open(f"/proc/{pid}/stat") as f:
        return int(f.read().split(")")[1].split()[1])


class Runs(unittest.TestCase):
    def setUp(self):
        self.directory = tempfile.mkdtemp(prefix="moonkeeper-")
        self.tmp = os.path.join(self.directory, "tmp")
        os.mkdir(self.tmp)

    def tearDown(self):
        shutil.rmtree(self.directory, ignore_errors=True)

    def start(self, body, *flags):
        path = os.path.join(self.directory, "test.lua")
        with open(path, "w") as f:
            f.write(TEST.format(body=body))
        return subprocess.Popen(
            [BINARY, "test", path, "--real", *flags],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=environment({"TMPDIR": self.tmp}),
        )

    def run_test(self, body, code, *flags):
        process = self.start(body, *flags)
        output, _ = process.communicate(timeout=60)
        self.assertEqual(process.returncode, code, output)
        wait_until(lambda: not processes(self.tmp), 5, "all processes to exit")
        return output

    def test_passing_test_removes_its_files(self):
        self.run_test('t.ok(c:propose("kv", "set", { key = "a", value = 1 }))', 0)
        self.assertEqual(os.listdir(self.tmp), [])

    def test_failing_test_keeps_its_files_and_prints_logs(self):
        output = self.run_test('t.eq(c:leader():term(), "soon")', 1)
        named = re.search(r"data preserved in (\S+)", output)
        self.assertIsNotNone(named, output)
        self.assertEqual(os.listdir(self.tmp), [os.path.basename(named.group(1))])
        self.assertTrue(os.path.exists(os.path.join(named.group(1), "n1", "identity")))
        self.assertIn('msg="became leader"', output)

    def test_unexpected_node_crash_fails_the_test(self):
        up = os.path.join(self.directory, "up")
        process = self.start(f'c:trace("{up}") c:run_until(function() return false end, 20000)')
        wait_until(lambda: os.path.exists(up), 20, "a leader")
        pids = processes(self.tmp)
        nodes = [pid for pid in pids if parent(pid) in pids and not is_memory_holder(pid)]
        self.assertEqual(len(nodes), 3)
        os.kill(nodes[0], signal.SIGKILL)
        output, _ = process.communicate(timeout=15)
        self.assertEqual(process.returncode, 1, output)
        self.assertRegex(output, r"n\d (exited|crashed) unexpectedly")
        wait_until(lambda: not processes(self.tmp), 5, "all processes to exit")

    def test_timeout_scale_multiplies_timeouts(self):
        output = self.run_test(
            "c:run_until(function() return false end, 150)", 1, "--timeout-scale", "3"
        )
        self.assertIn("timed out after 450 ms", output)
        self.assertRegex(output, "to reproduce: .* --real --timeout-scale 3\n")

    def test_control_socket_is_private(self):
        process = self.start("c:run_for(20000)")
        try:

            def socket():
                for cluster in os.listdir(self.tmp):
                    path = os.path.join(self.tmp, cluster, "n1", "control")
                    if os.path.exists(path):
                        return path
                return None

            mode = os.stat(wait_until(socket, 20, "a control socket")).st_mode
            self.assertTrue(stat.S_ISSOCK(mode))
            self.assertEqual(stat.S_IMODE(mode), 0o600)
        finally:
            process.kill()
            process.communicate()
        wait_until(lambda: processes(self.tmp) == [], 5, "all processes to exit")

    def test_no_process_outlives_a_runner_that_is_killed(self):
        process = self.start("c:run_for(20000)")
        wait_until(lambda: len(processes(self.tmp)) >= 6, 20, "three guardians and their nodes")
        process.kill()
        process.communicate()
        wait_until(lambda: processes(self.tmp) == [], 5, "all processes to exit")


FAILING = (
    HEAD
    + """
t.it("a test", function(mode)
  local c <close> = t.cluster {{ n = 3, mode = mode, scripts = {{ "{directory}/script.lua" }} }}
  c:http_server("http://example.com/", {{}})
  c:start()
  c:run_until(function() return #c:http_requests() == 1 end, 5000, "a request")
  c:crash(c:wait_leader().id)
  c:wait_leader()
  t.fail("enough")
end)
"""
)
SCRIPT = """
local mk = require "moonkeeper"
mk.on("leader_elected", function(ev) mk.log.info("I saw it") end)
mk.while_leader("w", function() mk.http.post("http://example.com/hook", {}) end)
"""


class Failures(unittest.TestCase):
    def test_failure_output_shows_script_events_without_replication(self):
        with tempfile.TemporaryDirectory() as directory:
            for name, text in ("test.lua", FAILING.format(directory=directory)), (
                "script.lua",
                SCRIPT,
            ):
                with open(os.path.join(directory, name), "w") as f:
                    f.write(text)
            done = subprocess.run(
                [BINARY, "test", os.path.join(directory, "test.lua")],
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                env=environment(),
                timeout=60,
            )
        self.assertEqual(done.returncode, 1, done.stdout)
        for words in (
            "became leader in term 1",
            "script: info  I saw it",
            "script: http POST http://example.com/hook",
            "crash",
        ):
            self.assertIn(words, done.stdout)
        self.assertNotIn("persisted", done.stdout)


if __name__ == "__main__":
    main()
