#!/usr/bin/env python3
"""Checks that real supervisors run the cleanup commands of leader-only work, and who waits for them.

A command waits until the test has created the file `go`, so the order does not depend on timing."""
import concurrent.futures
import contextlib
import os
import pathlib
import signal
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from growing_file import complete_lines  # noqa: E402
from msgpack_rpc import Client  # noqa: E402

SECONDS = 60

# The work holds a file lock, so a command can tell whether the work has exited. The outer command has
# to wait for longer than its own time limit.
SCRIPT = """
local mk = require "moonkeeper"
local dir = mk.config.get "dir"
local INNER = [[flock -n lock$MOONKEEPER_NODE true || echo overlap >> journal
  echo begin $MOONKEEPER_NODE >> journal; until test -e go; do sleep 0.01; done
  echo inner $MOONKEEPER_NODE >> journal]]
local WORK = "exec 9> lock$MOONKEEPER_NODE; flock 9; echo work $MOONKEEPER_NODE >> journal; exec sleep 600"
mk.while_leader("role", function()
  mk.exec.defer({ "sh", "-c", "echo outer $MOONKEEPER_NODE >> journal" }, { cwd = dir, timeout_ms = 1000 })
  mk.exec.defer({ "sh", "-c", INNER }, { cwd = dir, timeout_ms = 60000 })
  mk.exec.run({ "sh", "-c", WORK }, { cwd = dir })
end)
-- Shows that the node has had the time to start the work or to run the outer command too early.
mk.http.route("GET", "/wait", function() mk.task.sleep(2500) return { body = "" } end)
"""


class LeaderCleanup(unittest.TestCase):
    def start(self, n):
        self.cluster, self.seen = Cluster(BINARY, n, auto_restart=True), 0
        self.dir = pathlib.Path(self.cluster.directory)
        (self.dir / "app.lua").write_text(SCRIPT)
        (self.dir / "journal").touch()
        self.cluster.set_apps(
            f'{{ script = "{self.dir}/app.lua", config = {{ dir = "{self.dir}" }} }}'
        )
        self.enterContext(self.cluster)
        self.addCleanup(self.stop_all)
        return self.node_of(self.read(1)[0], "work")

    def stop_all(self):
        """Stops the nodes gracefully, so that no supervisor outlives the test."""
        (self.dir / "go").touch()
        for node in self.cluster.nodes:
            node.process.terminate()
        for node in self.cluster.nodes:
            node.process.wait(SECONDS)

    def read(self, count):
        first, self.seen = self.seen, self.seen + count
        wait_until(
            lambda: len(complete_lines(self.dir / "journal")) >= self.seen, SECONDS, "the journal"
        )
        return complete_lines(self.dir / "journal")[first : self.seen]

    def node_of(self, line, step):
        self.assertRegex(line, f"^{step} ")
        return next(node for node in self.cluster.nodes if line.endswith(node.name))

    def finish_cleanup(self, node):
        (self.dir / "go").touch()
        self.assertEqual(self.read(2), [f"inner {node.name}", f"outer {node.name}"])
        (self.dir / "go").unlink()

    def expect_wait_for(self, node):
        """Waits until the next leader reports that its work is waiting for the node's commands."""
        self.assertEqual(self.read(1), [f"begin {node.name}"])
        cause = f"leader-only work role waits for the cleanup commands on {node.name}"
        others = [other for other in self.cluster.nodes if other is not node]
        wait_until(
            lambda: any(cause in x["cause"] for o in others for x in o.status()["problems"]),
            SECONDS,
            "the report of the wait",
        )

    def test_failover_waits_after_a_kill_or_a_pause(self):
        leader = self.start(3)
        self.cluster.wait_settled(SECONDS)
        leader.kill()
        self.expect_wait_for(leader)
        self.finish_cleanup(leader)
        leader = self.node_of(self.read(1)[0], "work")

        self.cluster.wait_settled(SECONDS)
        pid = leader.node_pid()
        os.kill(pid, signal.SIGSTOP)
        self.addCleanup(os.kill, pid, signal.SIGCONT)
        self.expect_wait_for(leader)
        self.finish_cleanup(leader)
        os.kill(pid, signal.SIGCONT)  # The node reports that its commands have ended.
        self.assertIsNot(self.node_of(self.read(1)[0], "work"), leader)

    def test_transfer_waits(self):
        leader = self.start(3)
        self.cluster.wait_settled(SECONDS)
        with contextlib.closing(
            Client(f"{leader.data}/client.sock", SECONDS)
        ) as client, concurrent.futures.ThreadPoolExecutor() as pool:
            transfer = pool.submit(client.call, "transfer")
            self.assertEqual(self.read(1), [f"begin {leader.name}"])
            leader.http_request("GET", "/wait")
            self.finish_cleanup(leader)
            self.assertEqual(self.read(1), [f"work {transfer.result()}"])

    def test_next_node_process_waits(self):
        node = self.start(1)
        for guardian in (False, True):
            pid = node.kill(guardian)
            if guardian:
                node.start()
            self.assertEqual(self.read(1), ["begin n1"])
            wait_until(
                lambda: node.node_pid() != pid and self.cluster.leader(), SECONDS, "the restart"
            )
            node.http_request("GET", "/wait")
            self.finish_cleanup(node)
            self.assertEqual(self.read(1), ["work n1"])
            self.assertEqual(self.failures(node), [])

    def failures(self, node):
        return sorted(
            x["cause"] for x in node.status()["problems"] if x["code"] == "cleanup_failed"
        )

    def restart(self, node):
        """Keeps the guardian, because a new one would wait for an election timeout."""
        node.kill()
        self.assertEqual(self.read(1), ["begin n1"])
        self.finish_cleanup(node)
        self.assertEqual(self.read(1), ["work n1"])

    def test_lost_commands_are_reported_until_they_are_cleared(self):
        node = self.start(1)
        pid = node.node_pid()
        os.kill(pid, signal.SIGSTOP)  # The node would replace the supervisors.
        threads = list(pathlib.Path(f"/proc/{pid}/task").iterdir())
        wait_until(
            lambda: all(") T " in (x / "stat").read_text() for x in threads),
            SECONDS,
            "the node to stop",
        )
        for thread in threads:
            for child in (thread / "children").read_text().split():
                os.kill(int(child), signal.SIGKILL)
        node.kill(guardian=True)
        node.start()
        self.assertEqual(self.read(1), ["work n1"])
        self.restart(node)
        wait_until(lambda: len(self.failures(node)) == 2, SECONDS, "the problems")
        self.assertRegex(self.failures(node)[0], '"app": .* `sh -c echo outer')
        result = moonkeeper("cleanups", "clear", "-e", f"{node.data}/client.sock")
        self.assertEqual(result.stdout, "n1: 2 problems cleared\n", result.stderr)
        self.restart(node)
        self.assertEqual(self.failures(node), [])


if __name__ == "__main__":
    main()
