#!/usr/bin/env python3
"""Health checks that need a real process, and clients of a node that has lost its leader."""
import http.client
import json
import os
import re
import signal
import subprocess
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, Cluster, wait_until  # noqa: E402
from command import BINARY, failure, main, moonkeeper  # noqa: E402

TIMEOUT = 60
DEGRADED = 9


def problems(node):
    return [problem["code"] for problem in node.status(TIMEOUT)["problems"]]


def read(path):
    with open(path) as f:
        return f.read()


class Health(unittest.TestCase):
    def start(self, n):
        self.cluster = Cluster(BINARY, n=n, election_ms=SHORT_ELECTION_MS)
        self.cluster.__enter__()
        self.cluster.wait_settled(TIMEOUT)
        return self.cluster.nodes

    def tearDown(self):
        self.cluster.__exit__(*failure(self))

    def path(self, name):
        return os.path.join(self.cluster.directory, name)

    def assert_unready(self, node, code, exit_code=1):
        wait_until(lambda: code in problems(node), TIMEOUT, code)
        self.assertEqual(node.http_request("GET", "/readyz")[0], 503)
        self.assertIn(
            f'moonkeeper_health_problem{{code="{code}",severity="critical"',
            str(node.http_request("GET", "/metrics")[1]),
        )
        done = moonkeeper("status", "-e", node.address())
        self.assertEqual((done.returncode, code in done.stdout), (exit_code, True), done)

    def test_status_tells_lost_redundancy_from_work_that_is_down(self):
        self.start(3)
        leader = self.cluster.wait_settled()
        follower = next(node for node in self.cluster.nodes if node is not leader)
        os.rename(follower.data, follower.data + ".moved")
        self.assert_unready(follower, "disk_unwritable", DEGRADED)
        self.assertIn('impact="redundancy"} 1', str(follower.http_request("GET", "/metrics")[1]))
        follower.kill(guardian=True)
        self.assertEqual(moonkeeper("status", "-e", leader.address()).returncode, DEGRADED)
        self.assertEqual(leader.http_request("GET", "/readyz")[0], 200)

    def test_missing_data_directory_ends_readiness(self):
        (node,) = self.start(1)
        os.rename(node.data, node.data + ".moved")
        self.assert_unready(node, "disk_unwritable")
        done = moonkeeper("kv", "set", "k", "v", "-e", node.address(), "--timeout", "300ms")
        self.assertIn("data directory is missing", done.stderr)
        os.rename(node.data + ".moved", node.data)
        wait_until(lambda: node.http_request("GET", "/readyz")[0] == 200, TIMEOUT, "readiness")
        self.assertEqual(moonkeeper("kv", "set", "k", "v", "-e", node.address()).returncode, 0)

    def test_commands_and_watches_leave_a_paused_node(self):
        nodes = self.start(3)
        leader = self.cluster.wait_leader()
        nodes = sorted(nodes, key=lambda node: node is leader)
        options = ["-e", ",".join(node.address() for node in nodes), "--timeout", "6s"]

        def put_and_observe(key):
            wait_until(
                lambda: moonkeeper(
                    "propose",
                    "kv",
                    "set",
                    json.dumps({"key": key, "value": 1}),
                    "--idempotency-key",
                    key,
                    *options,
                ).returncode
                == 0,
                TIMEOUT,
                "the write",
            )
            wait_until(lambda: f'"{key}"' in read(self.path("changes")), TIMEOUT, "the change")

        with open(self.path("changes"), "w") as out:
            watch = subprocess.Popen(
                [BINARY, "kv", "watch", "--from-index", "1", *options], stdout=out
            )
        self.addCleanup(watch.wait)
        self.addCleanup(watch.kill)
        put_and_observe("first")
        pids = nodes[0].guardian_pid(), nodes[0].node_pid()
        try:
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            put_and_observe("second")
        finally:
            for pid in reversed(pids):
                os.kill(pid, signal.SIGCONT)
        keys = [json.loads(line)["key"] for line in read(self.path("changes")).splitlines()]
        self.assertEqual(keys, ["first", "second"])
        wait_until(
            lambda: re.search(r"process was paused.* duration_ms=\d{4}", read(nodes[0].log)),
            TIMEOUT,
            "the pause to be logged",
        )

    def test_commands_leave_a_node_without_a_leader(self):
        leaderless, other = self.start(2)
        other.kill(guardian=True)
        wait_until(lambda: "no_quorum" in problems(leaderless), TIMEOUT, "the loss of the quorum")
        with Cluster(BINARY, n=1) as majority:  # stands in for the other side of a partition
            endpoints = f"{leaderless.address()},{majority.wait_leader(TIMEOUT).address()}"
            for command in (["set", "k", "v"], ["get", "k"]):
                done = moonkeeper("kv", *command, "-e", endpoints, "--timeout", "20s")
                self.assertEqual(done.returncode, 0, done.stderr)

    def test_watches_end_without_a_leader(self):
        node, other = self.start(2)
        connection = http.client.HTTPConnection("127.0.0.1", node.http, timeout=TIMEOUT)
        self.addCleanup(connection.close)
        connection.request("GET", "/changes")
        stream = connection.getresponse()
        other.kill(guardian=True)
        self.assertRegex(stream.read().decode(), r'event: error\ndata: .*"not_leader"')
        self.assertEqual(node.http_request("GET", "/changes")[0], 503)
        # An EventSource would not reconnect after that status.
        for headers, position in (
            ({"Accept": "text/event-stream"}, ""),
            ({"Last-Event-ID": "1"}, "id: 1\n"),
        ):
            connection.close()
            connection.request("GET", "/changes", headers=headers)
            stream = connection.getresponse()
            self.assertEqual(
                (stream.status, stream.headers["Content-Type"]), (200, "text/event-stream")
            )
            self.assertRegex(
                stream.read().decode(), f'^{position}event: error\ndata: .*"not_leader"'
            )
        self.assertEqual(
            moonkeeper("kv", "watch", "--from-index", "1", "-e", node.address()).returncode, 3
        )
        # The command is never sent, so its outcome is known.
        options = "--timeout", "500ms", "-e", f"{other.address()},{node.address()}"
        wait_until(
            lambda: moonkeeper("kv", "set", "k", "v", *options).returncode == 3,
            TIMEOUT,
            "the rejection",
        )


if __name__ == "__main__":
    main()
