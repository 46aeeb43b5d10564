#!/usr/bin/env python3
"""Limits on TLS handshakes, on every port. tests/unit/net/test_admission.c covers their scheduling.

The tests run alone, because they must meet the node's deadlines for authentication."""
import contextlib
import os
import re
import socket
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
import hostile_tls  # noqa: E402
from command import main  # noqa: E402
from scheduling import serial  # noqa: E402
from secured import TIMEOUT, TLS, https, request, rpc, secured_cluster, users  # noqa: E402


def first_byte(connection):
    with contextlib.suppress(ConnectionError):
        return connection.recv(1)
    return b""


@serial
class Handshakes(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        # A quarter of this holds 55 to 350 unfinished hellos, depending on the release of OpenSSL.
        cls.cluster = cls.enterClassContext(
            secured_cluster("limits = { client_bytes = 40 << 20 },", n=1)
        )
        cls.node = cls.cluster.nodes[0]

    def send(self, port, data, source="127.0.0.1"):
        connection = self.enterContext(
            socket.create_connection(("127.0.0.1", port), TIMEOUT, (source, 0))
        )
        with contextlib.suppress(ConnectionError):
            connection.sendall(data)
        return connection

    def accepts(self, port, hello):
        with self.send(port, hello) as connection:
            return first_byte(connection) == hostile_tls.HANDSHAKE

    def test_expensive_hellos_are_rejected(self):
        for port in (self.node.peer, self.node.client, self.node.http):
            ordinary = hostile_tls.client_hello(
                hostile_tls.authorities(10) + hostile_tls.padding(4000)
            )
            self.assertTrue(self.accepts(port, ordinary))
            for name, hello in hostile_tls.REJECTED_HELLOS.items():
                with self.subTest(port=port, hello=name):
                    self.assertIn(first_byte(self.send(port, hello)), (b"", hostile_tls.ALERT))

    def test_certificates_with_too_many_values_are_rejected(self):
        def get(*names):
            context = hostile_tls.context_with_names(self.cluster.directory, *names)
            with contextlib.closing(https(self.node, context)) as connection:
                connection.request("GET", "/livez")
                return connection.getresponse().status

        self.assertEqual(get(500), 200)
        self.assertRaises(OSError, get, 4000)
        self.assertRaises(
            OSError, get, 4000, 0x10
        )  # OpenSSL accepts a list that is marked as primitive.

    def count_evictions(self, token):
        metrics = request(self.node, "GET", "/metrics", token=token)[1]
        return int(re.search(rb"^moonkeeper_clients_evicted_total (\d+)", metrics, re.MULTILINE)[1])

    def test_all_ports_share_a_budget_that_spares_other_addresses_and_established_clients(self):
        token = users(self.node, "add", "a", "--observe")
        established = self.enterContext(contextlib.closing(rpc(self.node, token)))
        other = self.enterContext(TLS.wrap_socket(self.send(self.node.http, b"", "127.0.0.2")))

        def batch_evicts(port):
            before = self.count_evictions(token)
            for _ in range(20):
                self.send(port, hostile_tls.UNFINISHED_HELLO)
            # The connections of one address start in order, so this one waits for the others.
            self.assertTrue(self.accepts(port, hostile_tls.client_hello()))
            return self.count_evictions(token) > before

        self.assertFalse(batch_evicts(self.node.http))
        self.assertTrue(any(batch_evicts(self.node.http) for _ in range(25)))
        # One batch would fit if these ports had budgets of their own.
        self.assertTrue(batch_evicts(self.node.client))
        self.assertTrue(batch_evicts(self.node.peer))
        other.sendall(b"GET /livez HTTP/1.0\r\n\r\n")
        self.assertIn(b" 200 ", other.recv(100))
        self.assertIn(
            "clients_evicted",
            [problem["code"] for problem in established.call("health")["problems"]],
        )


if __name__ == "__main__":
    main()
