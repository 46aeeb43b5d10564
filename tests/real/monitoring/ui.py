#!/usr/bin/env python3
"""Tests the access control and failover of `moonkeeper ui`. interop/dashboard.py tests the page."""
import contextlib
import http.client
import json
import os
import select
import socket
import sys
import unittest
import urllib.parse

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster, reserve_port, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from secured import TIMEOUT, request, secured_cluster, users  # noqa: E402
from ui_command import serve_ui  # noqa: E402

CROSS_SITE = [
    {"Sec-Fetch-Site": "cross-site"},
    {"Sec-Fetch-Site": "same-site"},
    {"Origin": "http://127.0.0.1:1"},
    {"Host": "rebound.example"},
]


class Ui(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.node = cls.enterClassContext(secured_cluster(n=1)).nodes[0]
        cls.owner = {"MOONKEEPER_DATA_DIR": cls.node.data}

    def start(self, env):
        url = urllib.parse.urlsplit(self.enterContext(serve_ui(env)))
        self.port, self.code = url.port, url.fragment.removeprefix("login?code=")

    def send(self, method, path, secret=None, headers=None):
        with contextlib.closing(
            http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT)
        ) as connection:
            authorization = {"Authorization": f"Bearer {secret}"} if secret else {}
            connection.request(method, path, headers={**authorization, **(headers or {})})
            response = connection.getresponse()
            return response.status, response.read()

    def log_in(self):
        return json.loads(self.send("POST", "/dashboard/session", self.code)[1])["secret"]

    def call(self, secret, method, *params, headers=None):
        query = urllib.parse.urlencode({"method": method, "params": json.dumps(params)})
        status, body = self.send("GET", "/dashboard/api?" + query, secret, headers)
        return status, json.loads(body)

    def read(self, secret, method, *params, headers=None):
        return self.call(secret, method, *params, headers=headers)[0]

    def test_only_the_first_holder_of_the_url_can_read(self):
        self.start(self.owner)
        for secret in None, "guess", self.code:
            self.assertEqual(self.read(secret, "status"), 403)
        for secret in None, "guess":
            self.assertEqual(self.send("POST", "/dashboard/session", secret)[0], 403)
        for headers in CROSS_SITE:
            self.assertEqual(
                self.send("POST", "/dashboard/session", self.code, headers)[0], 403, headers
            )
        secret = self.log_in()
        self.assertEqual(self.send("POST", "/dashboard/session", self.code)[0], 403)
        self.assertEqual(
            [self.read(x, "status") for x in (secret, self.code, None)], [200, 403, 403]
        )
        for headers in CROSS_SITE:
            self.assertEqual(self.read(secret, "status", headers=headers), 403, headers)
        with self.assertRaises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.2", self.port)).close()

    def test_an_administrator_session_can_only_read(self):
        self.start(self.owner)
        secret = self.log_in()
        self.assertEqual(self.read(secret, "query", "kv", "get", {"key": "a"}), 200)
        for call in (
            ("propose", "kv", "set", {"key": "a", "value": 1}),
            ("transfer",),
            ("reload",),
            ("log_level", "n1", "off"),
            ("snapshot_read",),
            ("query", "mk.users", "list"),
        ):
            self.assertEqual(self.read(secret, *call), 403, call)
        self.assertEqual(
            [self.send(method, "/kv/a", secret)[0] for method in ("PUT", "GET")], [405, 404]
        )
        for query in "", "method=status", "method=status&params={}", "method=status&params=[":
            self.assertEqual(self.send("GET", "/dashboard/api?" + query, secret)[0], 400, query)

    def test_reads_have_the_permissions_of_the_token(self):
        self.start(
            {"MOONKEEPER_TOKEN": users(self.node, "add", "viewer", "--observe", "--read", "a/")}
        )
        secret = self.log_in()
        self.assertEqual(
            [self.read(secret, "query", "kv", "get", {"key": key}) for key in ("a/1", "b/1")],
            [200, 403],
        )
        self.assertEqual(self.read(secret, "app_logs", "n1"), 403)
        users(self.node, "remove", "viewer")
        self.assertEqual(self.read(secret, "status"), 403)

    def test_binary_keys_can_be_listed_and_read(self):
        keys = [
            b"bin/" + name
            for name in ("é\U0010fe80".encode(), "\U0010ffff".encode(), b"\x80", b"\xc3", b"\xff")
        ]
        for key in keys:
            self.assertEqual(moonkeeper("kv", "set", key, key.hex(), env=self.owner).returncode, 0)
        self.start(self.owner)
        secret = self.log_in()
        listing = ["kv", "list", {"prefix": "bin/", "keys_only": True}]
        names = [item["key"] for item in self.call(secret, "query", *listing)[1]["items"]]
        self.assertEqual(
            [self.call(secret, "query", "kv", "get", {"key": name})[1]["value"] for name in names],
            [key.hex() for key in sorted(keys)],
        )
        self.assertIn("bin/é\U0010fe80", names)
        path = "/dashboard/api?" + urllib.parse.urlencode(
            {"method": "query", "params": json.dumps(listing)}
        )
        direct = request(
            self.node, "GET", path, token=users(self.node, "add", "lister", "--admin")
        )[1]
        self.assertEqual([item["key"] for item in json.loads(direct)["items"]], names)

    def test_only_the_first_read_of_a_refresh_fails_over(self):
        cluster = self.enterContext(Cluster(BINARY, n=2))
        first, second = cluster.nodes
        cluster.wait_settled(TIMEOUT)
        self.start({"MOONKEEPER_ENDPOINTS": f"{first.address()},{second.address()}"})
        secret = self.log_in()
        first.stop()
        self.assertEqual(self.call(secret, "status")[1]["id"], second.name)
        with socket.create_server(
            ("127.0.0.1", first.client)
        ) as silent:  # A failed host does not reply.
            self.assertIn(self.read(secret, "status", first.name), (503, 504))
            self.assertEqual(
                self.read(secret, "query", "kv", "get", {"key": "a"}, {"read": "local"}), 200
            )
            self.assertEqual(select.select([silent], [], [], 0)[0], [])

    def test_a_responding_node_is_selected_before_the_url_is_printed(self):
        self.start({"MOONKEEPER_ENDPOINTS": f"127.0.0.1:{reserve_port()},{self.node.address()}"})
        self.assertEqual(self.read(self.log_in(), "query", "kv", "get", {"key": "a"}), 200)

    def test_a_node_without_quorum_is_replaced_by_a_ready_one(self):
        isolated = Cluster(BINARY, n=2)
        self.addCleanup(isolated.__exit__, None)
        isolated.nodes[0].start()
        wait_until(isolated.nodes[0].status, TIMEOUT, "the node to respond")
        ready = self.enterContext(Cluster(BINARY, n=1))
        self.start(
            {
                "MOONKEEPER_ENDPOINTS": ",".join(
                    node.address() for node in isolated.nodes + ready.nodes
                )
            }
        )
        secret = self.log_in()
        wait_until(
            lambda: len(self.call(secret, "status")[1]["members"]) == 1, TIMEOUT, "the ready node"
        )

    def test_startup_errors_are_reported(self):
        for env, args, message in (
            (
                {"MOONKEEPER_TOKEN": users(self.node, "add", "reader", "--read", "a/")},
                [],
                "observe",
            ),
            (self.owner, ["--port", "65536"], "invalid --port"),
            (self.owner, ["--port", str(self.node.http)], "another --port"),
        ):
            done = moonkeeper("ui", *args, env=env)
            self.assertEqual((done.returncode != 0, done.stdout), (True, ""))
            self.assertIn(message, done.stderr)


if __name__ == "__main__":
    main()
