#!/usr/bin/env python3
"""Checks that idle clients cannot exhaust the file descriptors needed for the log, peers and
child processes."""
import os
import resource
import socket
import subprocess
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, environment, failure, main  # noqa: E402
from msgpack_rpc import Client  # noqa: E402

SOFT, HARD = 200, 256
CONNECTIONS = 300  # per port

PROGRAM = """
local mk = require "moonkeeper"
while true do
  local result = mk.exec.run { "sh", "-c", "ulimit -n" }
  if result then mk.kv.set("limit", result.stdout) end
  mk.task.sleep(50)
end
"""


def limit_files():
    resource.setrlimit(resource.RLIMIT_NOFILE, (SOFT, HARD))


class OpenFiles(unittest.TestCase):
    def setUp(self):
        self.cluster = Cluster(BINARY, n=1, extra="limits = { segment_bytes = 65536 },")
        script = os.path.join(self.cluster.directory, "program.lua")
        with open(script, "w", encoding="utf-8") as f:
            f.write(PROGRAM)
        self.cluster.set_apps(f'{{ script = "{script}" }}')
        self.node = self.cluster.nodes[0]
        with open(self.node.log, "ab") as log:
            self.node.process = subprocess.Popen(
                [BINARY, "start", "-c", self.node.config],
                stdout=log,
                stderr=log,
                env=environment(),
                preexec_fn=limit_files,
            )

    def tearDown(self):
        self.cluster.__exit__(*failure(self))

    def test_descriptors_are_reserved_for_log_and_child_processes(self):
        self.cluster.wait_leader()
        pid = self.node.node_pid()
        before = Client(f"127.0.0.1:{self.node.client}", 10)
        connections = [
            socket.create_connection(("127.0.0.1", port), 10)
            for port in (self.node.client, self.node.http, self.node.peer)
            for _ in range(CONNECTIONS)
        ]
        for s in connections:
            self.addCleanup(s.close)
        before.call("propose", "kv", "delete", {"key": "limit"}, {})
        for i in range(40):  # Every second write starts a new log segment.
            before.call("propose", "kv", "set", {"key": "x", "value": "x" * 40000}, {})
        wait_until(
            lambda: before.call("query", "kv", "get", {"key": "limit"}, {}).get("value"),
            20,
            "a program to run",
        )
        self.assertEqual(
            before.call("query", "kv", "get", {"key": "limit"}, {})["value"].strip(), str(SOFT)
        )
        self.assertEqual(self.node.node_pid(), pid)

        def find_exhausted():
            return {
                (p["subject"], p["severity"])
                for p in before.call("status")["problems"]
                if p["code"] == "connections_low"
            }

        self.assertIn(("limits.clients", "error"), find_exhausted())
        for s in connections:
            s.close()
        wait_until(lambda: not find_exhausted(), 20, "the warning to end")
        wait_until(self.node.status, 10, "a free connection slot")


if __name__ == "__main__":
    main()
