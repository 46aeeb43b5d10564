#!/usr/bin/env python3
"""Tests when a node records its election timeout for the quiet period of its next start."""
import os
import pathlib
import socket
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import TIMEOUT, Cluster  # noqa: E402
from command import BINARY, main  # noqa: E402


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
        self.assertNotEqual(record.read_bytes(), previous)


if __name__ == "__main__":
    main()
