#!/usr/bin/env python3
"""Tests the record of promises, and what an operator sees and can do while it delays an election."""
import os
import pathlib
import re
import socket
import subprocess
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, TIMEOUT, Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402


def find_delay(node):
    problems = (node.status() or {}).get("problems", ())
    return next((problem for problem in problems if problem["code"] == "vote_delayed"), None)


class RecordedTimeout(unittest.TestCase):
    def test_start_that_fails_keeps_the_previous_value(self):
        cluster = self.enterContext(Cluster(BINARY, 1, election_ms=(3000, 3600)))
        node = cluster.nodes[0]
        record, config = pathlib.Path(node.data, "promise"), pathlib.Path(node.config)
        previous = record.read_bytes()
        node.stop()
        config.write_text(config.read_text().replace("3000, 3600", "1000, 1200"))

        with socket.create_server(("127.0.0.1", node.http)):
            node.start()
            self.assertNotEqual(node.process.wait(TIMEOUT), 0)
        self.assertEqual(record.read_bytes(), previous)

        node.start()
        cluster.wait_leader()
        wait_until(lambda: record.read_bytes() != previous, TIMEOUT, "the new record")

    def test_wait_is_explained_and_its_remedy_gives_a_leader(self):
        cluster = self.enterContext(Cluster(BINARY, 3, election_ms=SHORT_ELECTION_MS))
        first = cluster.nodes[0]
        cluster.wait_settled()
        for node in cluster.nodes:
            node.stop()
            pathlib.Path(node.data, "promise").write_text("1")
        for node in cluster.nodes:
            node.start()

        problem = wait_until(lambda: find_delay(first), TIMEOUT, "vote_delayed")
        self.assertRegex(problem["cause"], r"another 4\d\d\d s.*/promise is damaged")
        self.assertIn("/promise is damaged", moonkeeper("-e", first.address(), "status").stdout)
        log = pathlib.Path(first.log)
        wait_until(lambda: "waiting before voting" in log.read_text(), TIMEOUT, "the log line")

        command = re.search(r"run (echo .*?) on each host", problem["remedy"])[1]
        for node in cluster.nodes:
            node.stop()
        for node in cluster.nodes:
            subprocess.run(command.replace("DATA_DIR", node.data), shell=True, check=True)
        for node in cluster.nodes:
            node.start()
        cluster.wait_leader()


if __name__ == "__main__":
    main()
