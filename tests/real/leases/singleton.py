#!/usr/bin/env python3
"""Checks that real supervisors run a singleton's cleanup commands, and that the guardian releases its lease.

Most tests use a TTL of ten minutes, so any takeover shows that the lease was released early."""
import contextlib
import http.client
import os
import pathlib
import re
import signal
import subprocess
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, Cluster, wait_until  # noqa: E402
from command import BINARY, main  # noqa: E402
from growing_file import complete_lines  # noqa: E402
from msgpack_rpc import Client  # noqa: E402

SECONDS = 60

# The work holds a file lock, so a cleanup command can tell whether the work has exited.
SCRIPT = """
local mk = require "moonkeeper"
local dir, ttl_ms = mk.config.get "dir", mk.config.get "ttl_ms"
local UNDO = [[
  echo output; test -e fail && { echo cannot undo >&2; touch failed; exit 3; }
  flock -n lock true || echo overlap >> journal; echo $0 $MOONKEEPER_NODE >> journal]]
mk.singleton("web", function()
  for _, name in ipairs(mk.config.get "cleanups") do
    mk.exec.defer({ "sh", "-c", UNDO, name }, { cwd = dir, timeout_ms = ttl_ms // 4 })
  end
  mk.exec.spawn({ "flock", "lock", "sh", "-c", "echo work $MOONKEEPER_NODE >> journal; exec sleep 600" },
    { cwd = dir })
end, { ttl_ms = ttl_ms, grace_ms = 0 })
-- Process operations are executed in order, so this route returns after all earlier ones.
mk.http.route("GET", "/barrier", function() return { body = tostring(mk.exec.run { "true" }.code) } end)
"""


def children(pid):
    return [
        int(child)
        for path in pathlib.Path(f"/proc/{pid}/task").glob("*/children")
        for child in path.read_text().split()
    ]


class Singleton(unittest.TestCase):
    def start(self, n=3, ttl_ms=600000, cleanups=("outer", "inner"), **options):
        self.cleanups, self.cluster = cleanups, Cluster(BINARY, n, auto_restart=True, **options)
        self.dir = pathlib.Path(self.cluster.directory)
        (self.dir / "app.lua").write_text(SCRIPT)
        (self.dir / "journal").touch()
        self.cluster.set_apps(
            f'{{ script = "{self.dir}/app.lua", config = {{ dir = "{self.dir}", '
            f'ttl_ms = {ttl_ms}, cleanups = {{ {", ".join(map(repr, cleanups))} }} }} }}'
        )
        self.enterContext(self.cluster)
        self.addCleanup(self.stop_all)
        self.seen = 0
        return self.expect_work()

    def stop_all(self):
        """Stops the nodes gracefully, so that no supervisor outlives the test."""
        (self.dir / "fail").unlink(missing_ok=True)
        for node in self.cluster.nodes:
            node.process.terminate()
        for node in self.cluster.nodes:
            node.process.wait(SECONDS)

    def unread(self):
        return complete_lines(self.dir / "journal")[self.seen :]

    def next_line(self):
        line = wait_until(self.unread, SECONDS, "a journal entry")[0]
        self.seen += 1
        return line

    def expect_work(self):
        line = self.next_line()
        self.assertRegex(line, "^work ")
        return next(node for node in self.cluster.nodes if line.endswith(node.name))

    def expect_cleanup(self, holder):
        for name in reversed(self.cleanups):
            self.assertEqual(self.next_line(), f"{name} {holder.name}")

    def status_text(self, node):
        return subprocess.run(
            [BINARY, "--endpoints", node.address(), "status"],
            capture_output=True,
            text=True,
            check=False,
        ).stdout

    def replace_supervisor(self, node):
        """Kills the supervisor of the cleanup command and waits for the node to replace it."""
        pid = node.node_pid()
        os.kill(next(child for child in children(pid) if not children(child)), signal.SIGKILL)
        wait_until(
            lambda: "cleanup supervisor replaced" in pathlib.Path(node.log).read_text(),
            SECONDS,
            "a new supervisor",
        )
        with contextlib.closing(
            http.client.HTTPConnection("127.0.0.1", node.http, timeout=SECONDS)
        ) as connection:
            connection.request("GET", "/barrier")
            self.assertEqual(connection.getresponse().read(), b"0")

    def test_cleanup_precedes_takeover_after_crash_and_shutdown(self):
        holder = self.start()
        wait_until(
            lambda: ["web", holder.name]
            in [x.split()[:2] for x in self.status_text(holder).splitlines()],
            SECONDS,
            "status to show the holder",
        )
        for fault in ("kill", "stop"):
            self.cluster.wait_settled(SECONDS)
            getattr(holder, fault)()
            self.expect_cleanup(holder)
            holder = self.expect_work()
        holder.kill(guardian=True)
        self.expect_cleanup(holder)

    def test_failing_cleanup_delays_the_release_but_not_the_restart(self):
        node = self.start(n=1)
        (self.dir / "fail").touch()
        old_pid = node.kill()
        wait_until((self.dir / "failed").exists, SECONDS, "a failed attempt")
        wait_until(
            lambda: node.node_pid() != old_pid and self.cluster.leader(), SECONDS, "the restart"
        )
        wait_until(
            lambda: re.search(r"\nweb +n1 \(not running\) +\d+ *\n", self.status_text(node)),
            SECONDS,
            "status to show that the holder has stopped",
        )
        self.assertEqual(self.unread(), [])
        (self.dir / "fail").unlink()
        self.expect_cleanup(node)
        self.expect_work()

    def test_killed_supervisor_is_replaced_and_failures_are_reported(self):
        node = self.start(n=1, cleanups=("undo",))
        self.replace_supervisor(node)
        (self.dir / "fail").touch()
        with contextlib.closing(Client(f"{node.data}/client.sock", SECONDS)) as client:
            client.call("propose", "kv", "delete", {"key": "lock/singleton/web/holder"})
        wait_until(
            lambda: "exit status 3; for its output" in str(node.status()),
            SECONDS,
            "the problem",
        )
        (self.dir / "fail").unlink()
        self.expect_cleanup(node)

    def test_replaced_supervisor_does_not_prevent_the_early_release(self):
        node = self.start(n=1, cleanups=("undo",))
        self.replace_supervisor(node)
        node.kill()
        self.expect_cleanup(node)
        self.expect_work()

    def test_cleanup_runs_while_all_processes_are_stopped(self):
        node = self.start(n=1, ttl_ms=10000, cleanups=("undo",), election_ms=SHORT_ELECTION_MS)
        pids = [node.guardian_pid(), node.node_pid()]
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
            self.addCleanup(os.kill, pid, signal.SIGCONT)
        for pid in children(pids[1]):
            os.kill(pid, signal.SIGSTOP)
        self.expect_cleanup(node)


FENCE_SCRIPT = """
local mk = require "moonkeeper"
local function record(name, holder)
  local put = '"$MOONKEEPER_PROGRAM" kv set k 1 --fence $MOONKEEPER_FENCE'
  local argv = { "sh", "-c", "echo $0 $(($MOONKEEPER_FENCE - $1)) >> journal", name, holder.token }
  local opts = { cwd = mk.config.get "dir" }
  if mk.exec.run({ "sh", "-c", put }).code == 0 then mk.exec.run(argv, opts) end
  return argv, { cwd = opts.cwd, timeout_ms = 2000 }
end
mk.while_leader("w", function(lead)
  record("leader", lead)
  mk.lock.with("l", function(lock) mk.exec.defer(record("leader", lock)) end)
  mk.singleton("s", function(held)
    mk.lock.with("l", function(lock)
      mk.exec.defer(record("lock", lock))
      mk.lease.grant(10000):run(record, "lease", lock)
    end)
    mk.task.spawn(record, "singleton", held)
  end)
end)
"""


class Fence(unittest.TestCase):
    def test_programs_receive_the_token_of_their_holder(self):
        cluster = Cluster(BINARY, 1)
        directory = pathlib.Path(cluster.directory)
        (directory / "app.lua").write_text(FENCE_SCRIPT)
        journal = directory / "journal"
        journal.touch()
        cluster.set_apps(
            f'{{ script = "{directory}/app.lua", config = {{ dir = "{directory}" }} }}'
        )
        with cluster:
            wait_until(lambda: "singleton" in journal.read_text(), SECONDS, "the last program")
            self.assertEqual(
                journal.read_text().splitlines()[:7],
                ["leader 0"] * 3 + ["lock 0", "lease 0", "lock 0", "singleton 0"],
            )


if __name__ == "__main__":
    main()
