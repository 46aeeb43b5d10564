#!/usr/bin/env python3
"""Tests that the environment of a program under a lock or on the leader fences its writes once it has been replaced."""
import os
import pathlib
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402

CONFLICT = 6
TIMEOUT_MS = 25000
TIMEOUT_FLAG = f"--timeout={TIMEOUT_MS}ms"
WRITE = '"$0" "$1" kv set k v --fence $MOONKEEPER_FENCE >/dev/null && echo $MOONKEEPER_FENCE $MOONKEEPER_FENCE_KEY'
PROGRAMS = """return { programs = { { name = "p",
  argv = { "sh", "-c", "echo $MOONKEEPER_FENCE $MOONKEEPER_FENCE_KEY > %s; exec sleep 600" } } } }"""


class FencedPrograms(unittest.TestCase):
    def setUp(self):
        self.cluster = self.enterContext(Cluster(BINARY, n=1))
        self.node = self.cluster.wait_settled()

    def cli(self, *arguments, **options):
        return moonkeeper("-e", self.node.address(), TIMEOUT_FLAG, *arguments, **options)

    def assert_fenced_on_every_interface(self, token, key):
        inherited = {"MOONKEEPER_FENCE": token, "MOONKEEPER_FENCE_KEY": key}
        for write in ("kv", "set", "k", "late"), ("propose", "kv", "delete", '{"key":"k"}'):
            self.assertEqual(self.cli(*write, "--fence", token, env=inherited).returncode, CONFLICT)
        path = f"/kv/k?fence={token}&fence_key={key}&timeout_ms={TIMEOUT_MS}"
        self.assertEqual(self.node.http_request("DELETE", path)[0], 409)

    def test_late_writes_of_a_lock_holder_are_rejected(self):
        result = self.cli("lock", "job", "--", "sh", "-c", WRITE, BINARY, TIMEOUT_FLAG)
        self.assertEqual(result.returncode, 0, result.stderr)
        # A holder may exit before its release has taken effect, but its successor cannot start.
        self.assertEqual(self.cli("lock", "job", "--", "true").returncode, 0)
        self.assert_fenced_on_every_interface(*result.stdout.split())

    def deploy_program(self, name):
        """Starts or replaces the program of bundled:leader, and returns its token and fence key."""
        fence, config = (pathlib.Path(self.cluster.directory, x) for x in (name, "programs.lua"))
        config.write_text(PROGRAMS % fence)
        result = self.cli(
            "apps", "deploy", "leader", "bundled:leader", "--config", str(config), "--trial", "0"
        )
        self.assertEqual(result.returncode, 0, result.stderr)
        return wait_until(lambda: fence.exists() and fence.read_text().split(), 30, "the program")

    def test_late_writes_of_a_replaced_program_on_the_leader_are_rejected(self):
        replaced, (token, _) = self.deploy_program("first"), self.deploy_program("second")
        self.assert_fenced_on_every_interface(*replaced)
        self.assertEqual(self.cli("kv", "set", "k", "v", "--fence", token).returncode, 0)
        self.assertEqual(
            self.cli("kv", "set", "k", "v", "--fence", str(int(token) + 1)).returncode, CONFLICT
        )


if __name__ == "__main__":
    main()
