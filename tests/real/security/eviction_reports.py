#!/usr/bin/env python3
"""How a node reports that it has closed a connection before authentication to free memory."""
import contextlib
import os
import socket
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
import hostile_tls  # noqa: E402
import node_log  # noqa: E402
from cluster import wait_until  # noqa: E402
from command import main  # noqa: E402
from secured import TIMEOUT, rpc, secured_cluster, users  # noqa: E402

REASON = "connections that have not authenticated hold too much memory"


class EvictionReports(unittest.TestCase):
    def test_no_user_is_blamed(self):
        def flood():
            for _ in range(10):
                connection = self.enterContext(
                    socket.create_connection(("127.0.0.1", node.http), TIMEOUT)
                )
                with contextlib.suppress(ConnectionError):
                    connection.sendall(hostile_tls.UNFINISHED_HELLO)
            return REASON in str(client.call("health")["problems"])

        node = self.enterContext(
            secured_cluster("limits = { client_bytes = 40 << 20 },", n=1)
        ).nodes[0]
        client = self.enterContext(
            contextlib.closing(rpc(node, users(node, "add", "a", "--observe")))
        )
        wait_until(flood, TIMEOUT, "the problem")
        wait_until(
            lambda: node_log.lines(node, "client connection closed: " + REASON), TIMEOUT, "the log"
        )


if __name__ == "__main__":
    main()
