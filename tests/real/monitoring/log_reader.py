#!/usr/bin/env python3
"""Checks that a stalled log reader never blocks the node, and that dropped lines are counted."""
import json
import os
import re
import subprocess
import sys
import unittest
import urllib.request

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, environment, failure, main  # noqa: E402

NOISY_SCRIPT = """
local mk = require "moonkeeper"
mk.while_leader("talk", function(lead)
  local line = ("x"):rep(900)
  for n = 1, 1000000 do
    for _ = 1, 100 do mk.log.info(line) end
    assert(mk.kv.set("count", n, { fence = lead }))
    mk.task.sleep(1)
  end
end)
"""


class LogReader(unittest.TestCase):
    def setUp(self):
        self.cluster = Cluster(BINARY, n=1, auto_restart=True)
        script = os.path.join(self.cluster.directory, "talk.lua")
        with open(script, "w", encoding="utf-8") as f:
            f.write(NOISY_SCRIPT)
        self.cluster.set_apps(f'{{ script = "{script}" }}')
        self.node = self.cluster.nodes[0]
        self.node.process = subprocess.Popen(
            [BINARY, "start", "-c", self.node.config],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            env=environment(),
        )

    def tearDown(self):
        self.node.process.stderr.close()
        self.cluster.__exit__(*failure(self))

    def get(self, path):
        with urllib.request.urlopen(
            f"http://127.0.0.1:{self.node.http}{path}", timeout=10
        ) as response:
            return response.read().decode()

    def count(self):
        return json.loads(self.get("/kv/count"))["value"]

    def dropped(self):
        """Returns the number of dropped lines, or None if the node does not respond."""
        try:
            return int(
                re.search(
                    r"^moonkeeper_log_lines_dropped_total (\d+)$", self.get("/metrics"), re.M
                )[1]
            )
        except OSError:
            return None

    def test_stalled_reader_does_not_block_the_node(self):
        wait_until(self.dropped, 20, "log lines to be dropped")
        before = self.count()
        wait_until(lambda: self.count() > before + 10, 20, "the script to make progress")

        killed_pid = self.node.kill()
        wait_until(
            lambda: self.node.node_pid() not in (None, killed_pid) and self.dropped(),
            20,
            "the guardian to restart the node",
        )
        self.node.process.terminate()
        self.assertEqual(self.node.process.wait(20), 0)

    def test_dropped_lines_are_reported_when_reading_resumes(self):
        wait_until(self.dropped, 20, "log lines to be dropped")
        for line in self.node.process.stderr:
            if b"log lines dropped: reader too slow" in line:
                break
        self.assertRegex(line.decode(), r"dropped=[1-9]")


if __name__ == "__main__":
    main()
