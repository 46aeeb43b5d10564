#!/usr/bin/env python3
"""Tests that the environment of a program under `lead` or `lock` fences its writes once it has been replaced."""
import os
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import Cluster  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from msgpack_rpc import Client  # noqa: E402

CONFLICT = 6
TIMEOUT_MS = 25000
TIMEOUT_FLAG = f"--timeout={TIMEOUT_MS}ms"
WRITE = '"$0" "$1" kv put k v --fence $MOONKEEPER_FENCE >/dev/null && echo $MOONKEEPER_FENCE $MOONKEEPER_FENCE_KEY'


class FencedPrograms(unittest.TestCase):
    def setUp(self):
        self.node = self.enterContext(Cluster(BINARY, n=1)).wait_settled()

    def cli(self, *arguments, **options):
        return moonkeeper("-e", self.node.address(), TIMEOUT_FLAG, *arguments, **options)

    def test_late_writes_are_rejected_on_every_interface(self):
        for holder in ("lead",), ("lock", "job"):
            result = self.cli(*holder, "--", "sh", "-c", WRITE, BINARY, TIMEOUT_FLAG)
            self.assertEqual(result.returncode, 0, result.stderr)
            token, key = result.stdout.split()
            # A holder may exit before its release has taken effect, but its successor cannot start.
            self.assertEqual(self.cli(*holder, "--", "true").returncode, 0)
            inherited = {"MOONKEEPER_FENCE": token, "MOONKEEPER_FENCE_KEY": key}
            for write in ("kv", "put", "k", "late"), ("propose", "kv", "delete", '{"key":"k"}'):
                self.assertEqual(self.cli(*write, "--fence", token, env=inherited).returncode, CONFLICT)
            path = f"/kv/k?fence={token}&fence_key={key}&timeout_ms={TIMEOUT_MS}"
            self.assertEqual(self.node.http_request("DELETE", path)[0], 409)

    def test_command_starts_after_the_pending_write_of_its_predecessor(self):
        token = int(self.cli("lead", "--", "printenv", "MOONKEEPER_FENCE").stdout)
        client = Client(self.node.address())
        self.addCleanup(client.close)
        client.send("propose", "kv", "set", {"key": "k", "value": "late"},
                    {"fence": token, "batchable": True, "timeout_ms": TIMEOUT_MS})
        client.call("status")  # The node has received the write, and holds it back for a second.
        result = self.cli("lead", "--", BINARY, TIMEOUT_FLAG, "kv", "get", "k", "-o", "simple")
        self.assertEqual(result.stdout.strip(), "late", result.stderr)


if __name__ == "__main__":
    main()
