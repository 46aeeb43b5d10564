#!/usr/bin/env python3
"""Tests that a node runs, with restrictions, if its limits on handshakes do not work with OpenSSL."""
import contextlib
import os
import pathlib
import socket
import ssl
import subprocess
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from secured import SETTINGS, TIMEOUT, https, request, users  # noqa: E402

SOURCE = pathlib.Path(__file__).resolve().parents[2] / "lib" / "openssl_defects.c"


class Defects(unittest.TestCase):
    def start(self, define):
        cluster = Cluster(BINARY, n=1, extra=SETTINGS + "limits = { client_bytes = 32 << 20 },")
        library = os.path.join(cluster.directory, "defects.so")
        subprocess.run(["cc", "-shared", "-fPIC", "-D" + define, "-o", library, SOURCE], check=True)
        cluster.wrapper = ["env", "LD_PRELOAD=" + library, "ASAN_OPTIONS=verify_asan_link_order=0"]
        self.node = self.enterContext(cluster).nodes[0]

    def causes(self, code):
        status = self.node.status() or {"problems": []}  # This connection can be evicted too.
        return "".join(
            problem["cause"] for problem in status["problems"] if problem["code"] == code
        )

    def test_without_screening_the_http_port_ignores_certificates(self):
        self.start("NO_SCREENING")
        self.assertIn("accepts no client certificates", self.causes("tls_degraded"))
        token = users(self.node, "add", "app", "--observe")
        self.assertEqual(request(self.node, "GET", "/status", token=token)[0], 200)
        files = pathlib.Path(self.node.cluster.directory, "tls")
        moonkeeper("users", "certificate", "app", str(files), env={"MOONKEEPER_TOKEN": token})
        context = ssl.create_default_context(cafile=files / "ca.pem")
        context.load_cert_chain(files / "client.pem", files / "client.key")
        with contextlib.closing(https(self.node, context)) as connection:
            connection.request("GET", "/status")
            self.assertEqual(connection.getresponse().status, 401)

    def test_without_memory_accounting_each_handshake_has_a_fixed_charge(self):
        self.start("NO_ACCOUNTING")
        self.assertIn("cannot be measured", self.causes("tls_degraded"))
        for _ in range(30):
            self.enterContext(socket.create_connection(("127.0.0.1", self.node.http))).sendall(
                b"\x16\x03"
            )
        wait_until(lambda: self.causes("clients_evicted"), TIMEOUT, "an eviction")


if __name__ == "__main__":
    main()
