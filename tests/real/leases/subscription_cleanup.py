#!/usr/bin/env python3
"""Checks that real supervisors run the cleanup commands of a subscription after each call."""
import os
import pathlib
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from growing_file import complete_lines  # noqa: E402
from scheduling import suite  # noqa: E402
from unkillable import unkillable  # noqa: E402

SECONDS = 60

SCRIPT = """
local mk = require "moonkeeper"
local dir = mk.config.get "dir"
mk.kv.subscribe("s", "in/", function(changes)
  mk.exec.defer({ "sh", "-c", mk.config.get "cleanup" }, { cwd = dir, timeout_ms = 5000 })
  return mk.exec.run({ "sh", "-c", "echo work >> journal; test -e $0 || ! touch $0", changes[1].value },
    { cwd = dir })
end, { batch = 1 })
"""


class SubscriptionCleanup(unittest.TestCase):
    def start(self, cleanup):
        cluster = Cluster(BINARY, 1)
        self.dir = pathlib.Path(cluster.directory)
        (self.dir / "app.lua").write_text(SCRIPT)
        (self.dir / "journal").touch()
        config = f'{{ dir = "{self.dir}", cleanup = "{cleanup}" }}'
        cluster.set_apps(f'{{ script = "{self.dir}/app.lua", config = {config} }}')
        self.enterContext(cluster)
        self.node = cluster.nodes[0]
        wait_until(lambda: "in/" in self.cli("subscriptions", "list"), SECONDS, "the subscription")

    def cli(self, *arguments):
        return moonkeeper(*arguments, "-e", f"{self.node.data}/client.sock").stdout

    def read(self, count):
        wait_until(
            lambda: len(complete_lines(self.dir / "journal")) >= count, SECONDS, "the journal"
        )
        return complete_lines(self.dir / "journal")

    def test_command_runs_before_a_retry_and_before_the_next_batch(self):
        self.start("echo clean >> journal")
        for name in "a", "b":  # The first call for each value fails.
            self.cli("kv", "set", f"in/{name}", name)
        self.assertEqual(self.read(8), ["work", "clean"] * 4)

    @suite("long")
    def test_unkillable_command_fails_the_delivery_until_it_has_ended(self):
        self.start("test -e done && exit; echo $$ >> journal; exec sleep 600")
        self.cli("kv", "set", "in/a", "a")
        with unkillable(int(self.read(2)[1])):
            wait_until(
                lambda: any(
                    "has not finished" in x["cause"] for x in self.node.status()["problems"]
                ),
                SECONDS,
                "the report",
            )
            self.assertEqual(len(self.read(2)), 2)
            (self.dir / "done").touch()
        self.assertEqual(self.read(3)[2], "work")


if __name__ == "__main__":
    main()
