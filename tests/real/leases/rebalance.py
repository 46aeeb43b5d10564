#!/usr/bin/env python3
"""Tests `moonkeeper singletons rebalance` after the drain of a node."""
import collections
import json
import os
import pathlib
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import TIMEOUT, Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from scheduling import slow  # noqa: E402

# A singleton fails on n3 while the key "broken" exists. The first in the order of names has a preference.
APP = """local mk = require "moonkeeper"
local function work() assert(mk.info().id ~= "n3" or not mk.kv.get "broken", "the host is broken") end
for i = 1, 6 do mk.singleton("s" .. i, work, { prefer = i == 1 and { "n1" } or nil, ttl_ms = 60000 }) end"""

# Like a node that has just restarted, n3 declares its singletons late.
LATE_APP = """local mk = require "moonkeeper"
function declare()
  for i = 1, 6 do mk.singleton("s" .. i, function() end, { prefer = i == 1 and { "n1" } or nil, ttl_ms = 60000 }) end
end
if mk.info().id ~= "n3" then declare() end"""


class Rebalance(unittest.TestCase):
    def run_cli(self, *arguments):
        return moonkeeper(
            *arguments,
            "-o",
            "json",
            "--timeout",
            f"{TIMEOUT}s",
            timeout=3 * TIMEOUT,
            env={"MOONKEEPER_DATA_DIR": self.cluster.nodes[0].data},
        )

    def cli(self, *arguments):
        done = self.run_cli(*arguments)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        return json.loads(done.stdout)

    def wait_for_holders(self):
        """Returns {singleton: (node, token)} once all work has stayed up."""

        def poll():
            entries = self.cli("singletons", "list")
            is_settled = (
                sum(x.get("has_stayed_up", False) for x in entries) == 6
                and entries[0]["holder"] == "n1"
            )
            return is_settled and {x["name"]: (x["holder"], x["token"]) for x in entries}

        return wait_until(poll, TIMEOUT, "all singletons")

    def test_stops_at_a_failure_and_otherwise_makes_the_fewest_moves(self):
        self.cluster = self.enterContext(Cluster(BINARY))
        self.cluster.wait_settled()
        script = pathlib.Path(self.cluster.directory, "app.lua")
        script.write_text(APP)
        self.cli("drain", "n3")
        self.cli("apps", "deploy", "app", str(script), "--trial", "0")
        first = self.wait_for_holders()
        self.cli("kv", "set", "broken", "true")
        self.cli("undrain", "n3")
        failed = self.run_cli("singletons", "rebalance")
        self.assertEqual(failed.returncode, 1)
        self.assertRegex(failed.stdout + failed.stderr, "has failed .*on n3")
        second = self.wait_for_holders()
        self.assertEqual(len(second.items() - first.items()), 1)

        self.cli("kv", "delete", "broken")
        loads = collections.Counter(node for node, _ in second.values())
        self.assertEqual(
            len(self.cli("singletons", "rebalance")["moves"]),
            sum(max(0, x - 2) for x in loads.values()),
        )
        last = self.wait_for_holders()
        self.assertEqual(
            collections.Counter(node for node, _ in last.values()), {"n1": 2, "n2": 2, "n3": 2}
        )
        self.assertEqual(last["s1"], first["s1"])
        self.assertEqual(self.cli("singletons", "rebalance"), {"moves": [], "changed": False})

    @slow
    def test_waits_for_a_node_that_is_not_ready_and_otherwise_names_it(self):
        self.cluster = self.enterContext(Cluster(BINARY))
        script = pathlib.Path(self.cluster.directory, "app.lua")
        script.write_text(LATE_APP)
        self.cli("apps", "deploy", "app", str(script), "--trial", "0")
        self.wait_for_holders()
        self.assertIn("n3 cannot take", self.run_cli("singletons", "rebalance").stderr)
        self.run_cli(
            "apps",
            "console",
            "app",
            "--node",
            "n3",
            "mk.task.spawn_daemon(function() mk.task.sleep(500) declare() end)",
        ).check_returncode()
        self.assertEqual(
            [move["to"] for move in self.cli("singletons", "rebalance")["moves"]], ["n3", "n3"]
        )


if __name__ == "__main__":
    main()
