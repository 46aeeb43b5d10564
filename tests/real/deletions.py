#!/usr/bin/env python3
"""Tests the protection against mistaken deletions."""
import json
import os
import shlex
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import TIMEOUT, Cluster  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402

USAGE = 2
EMPTY_ARGUMENTS = """
apps remove '' --purge; apps rollback a ''; apps restart a --node ''; apps hooks skip a 1 --hook ''
cron purge ''; cron cancel ''; tasks purge ''; tasks purge --kind ''; tasks cancel --state=
workers stop ''; services stop ''; singletons stop ''; singletons move a ''; subscriptions delete ''
machines remove ''; users remove ''; members remove ''; labels remove n1 ''; drain ''; transfer ''
cleanups clear ''; backup --keep 1 ''; restore a --data-dir ''; recover '' --yes
"""


class Deletions(unittest.TestCase):
    def setUp(self):
        self.cluster = self.enterContext(Cluster(BINARY, 1))
        self.env = {"MOONKEEPER_ENDPOINTS": self.cluster.nodes[0].address(), "MOONKEEPER_TIMEOUT": f"{TIMEOUT}s"}

    def cli(self, command, code=0):
        """Returns the output, or the error message if a failure is expected."""
        done = moonkeeper(*shlex.split(command), env=self.env)
        self.assertEqual(done.returncode, code, f"{command}: {done.stderr}")
        return done.stderr if code else done.stdout

    def values(self):
        return {item["key"]: item.get("value") for item in json.loads(self.cli("kv list -o json"))["items"]}

    def test_prefix_that_covers_own_records_needs_force(self):
        self.cli("""propose kv protect '{"prefix": "own/"}'""")
        for key in "lock/a/1", "own/a", "own/dead/a", "notify/dead/a", "locker/a", "owner/a":
            self.cli(f"kv set {key} 1")
        for prefix in "''", "l", "lock/", "lock/a/", "mk.", "mk.control/node/", "cron/", "o", "own/", "own/a":
            self.assertIn("--force", self.cli(f"kv delete --prefix {prefix}", USAGE))
        for prefix in "own/dead/", "notify/dead/", "locker", "owner/":
            self.assertEqual(self.cli(f"kv delete --prefix {prefix}"), "1 deleted\n")
        self.assertEqual(list(self.values()), ["lock/a/1", "own/a"])
        self.assertEqual(self.cli("kv delete --prefix '' --force"), "2 deleted\n")

    def test_empty_argument_is_refused_unless_it_is_data(self):
        for command in EMPTY_ARGUMENTS.strip().replace("\n", ";").split(";"):
            self.assertIn("must not be empty", self.cli(command, USAGE), command)
        self.cli("kv set a ''")
        self.assertEqual(self.cli("kv list '' --after '' -o simple"), "a\n")


if __name__ == "__main__":
    main()
