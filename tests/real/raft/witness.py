#!/usr/bin/env python3
"""`moonkeeper witness`. tests/scenarios/raft/witness.lua tests what a witness does."""
import json
import os
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402

TIMEOUT = 30


class Witness(unittest.TestCase):
    def test_a_witness_hands_over_and_needs_no_app(self):
        def run(*arguments, code=0):
            done = moonkeeper(
                "-e", f"127.0.0.1:{server.client}", "--timeout", f"{TIMEOUT}s", *arguments
            )
            self.assertEqual(done.returncode, code, done.stdout + done.stderr)
            return done.stdout + done.stderr

        cluster = self.enterContext(Cluster(BINARY, n=2))
        witness = cluster.wait_leader()
        server = next(node for node in cluster.nodes if node is not witness)
        for changed in True, False:
            self.assertEqual(
                json.loads(run("witness", "add", witness.name, "-o", "json"))["changed"], changed
            )
        wait_until(lambda: cluster.leader() is server, TIMEOUT, "the server to lead")
        cluster.wait_settled()
        self.assertIn("no voter would remain", run("witness", "add", server.name, code=1))
        run("apps", "deploy", "request", "bundled:request", "--trial", "0s")
        self.assertRegex(run("apps", "list"), rf"request +{witness.name} .* disabled")
        self.assertIn(f"moonkeeper witness remove {witness.name}", run("status"))
        run("witness", "remove", witness.name)
        wait_until(lambda: witness.status()["apps"], TIMEOUT, "the app to start")


if __name__ == "__main__":
    main()
