#!/usr/bin/env python3
"""Tests that a waiting call gets no status before its outcome, and does not hold up other calls."""
import contextlib
import json
import os
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import wait_until  # noqa: E402
from command import main  # noqa: E402
from etcd_gateway import text  # noqa: E402
from etcd_grpc import EtcdClient  # noqa: E402
from grpc_client import GrpcError  # noqa: E402
from msgpack_rpc import RpcError  # noqa: E402
from secured import TIMEOUT, bearer, https, rpc, secured_cluster, users  # noqa: E402

PENDING_MAX = 5000  # More than the 4,096 requests that an RPC connection may have in progress.


class WaitingCalls(unittest.TestCase):
    """Each test has a lock of its own, which is held."""

    @classmethod
    def setUpClass(cls):
        cls.node = cls.enterClassContext(
            secured_cluster(f"limits = {{ pending = {PENDING_MAX} }},", n=1)
        ).nodes[0]
        cls.admin = users(cls.node, "add", "operator", "--admin")
        cls.token = users(cls.node, "add", "tenant", "--read", "test_", "--write", "test_")

    def setUp(self):
        self.client = self.closing(
            EtcdClient(self.node.http, self.token, tls=True, timeout=TIMEOUT)
        )
        self.name = self.id().rpartition(".")[2].encode()
        self.held = self.client.call("Lock", name=self.name)["key"]

    def closing(self, connection):
        return self.enterContext(contextlib.closing(connection))

    def wait_for_waiters(self, count):
        keys = {"key": self.name + b"/", "range_end": self.name + b"0", "count_only": True}
        wait_until(
            lambda: self.client.call("Range", **keys)["count"] == count + 1,
            TIMEOUT,
            f"{count} waiters",
        )

    def post(self, connection, path, **request):
        connection.request("POST", "/v3/" + path, json.dumps(request), bearer(self.token))

    def wait_over_json(self):
        connection = self.closing(https(self.node))
        self.post(connection, "lock/lock", name=text(self.name))
        self.wait_for_waiters(1)
        return connection

    def test_json_connection_can_be_reused_after_the_wait(self):
        connection = self.wait_over_json()
        self.client.call("Unlock", key=self.held)
        self.post(connection, "lock/unlock", key=json.load(connection.getresponse())["key"])
        self.assertEqual(connection.getresponse().status, 200)

    def test_json_waiter_that_disconnects_leaves_the_queue(self):
        self.wait_over_json().close()
        self.wait_for_waiters(0)

    def test_reload_ends_the_wait_with_a_status_that_clients_retry(self):
        connection = self.wait_over_json()
        call = self.client.open("Lock").send(end=True, name=self.name)
        self.wait_for_waiters(2)
        self.closing(rpc(self.node, self.admin)).call("reload", True, timeout=TIMEOUT)
        self.assertEqual(connection.getresponse().status, 503)
        self.assertRaisesRegex(GrpcError, "status 14", call.receive)

    def test_shutdown_ends_the_wait_with_a_status_that_clients_retry(self):
        self.node = self.enterContext(secured_cluster("", n=1)).nodes[0]
        self.token = users(self.node, "add", "operator", "--admin")
        self.setUp()
        connection = self.wait_over_json()
        call = self.client.open("Lock").send(end=True, name=self.name)
        self.wait_for_waiters(2)
        self.node.stop()
        self.assertEqual(connection.getresponse().status, 503)
        self.assertRaisesRegex(GrpcError, "status 14", call.receive)

    def test_grpc_waiters_get_no_headers_and_do_not_block_their_method(self):
        calls = [self.client.open("Lock").send(end=True, name=self.name) for _ in range(130)]
        self.wait_for_waiters(len(calls))
        self.assertIn("key", self.client.call("Lock", name=self.name + b"_free"))
        self.assertFalse(any(call.stream.headers for call in calls))

    def test_large_campaigns_do_not_block_large_writes(self):
        value = b"x" * 900000
        for _ in range(4):
            self.client.open("Campaign").send(end=True, name=self.name, value=value)
        self.assertIn("header", self.client.call("Put", key=self.name, value=value))

    def test_blocking_queries_leave_room_for_the_requests_that_end_them(self):
        key = {"key": self.name.decode()}
        for token in self.admin, self.token:
            client = self.closing(rpc(self.node, token))
            version = client.call("propose", "kv", "set", {**key, "value": "old"}, timeout=TIMEOUT)[
                "version"
            ]
            options = {"read": "local", "changed_from": version, "timeout_ms": 600000}
            queries = [client.send("query", "kv", "get", key, options) for _ in range(PENDING_MAX)]
            self.assertRaisesRegex(RpcError, "busy", client.wait, queries[-1], TIMEOUT)
            self.assertEqual(
                client.call("query", "kv", "get", key, timeout=TIMEOUT)["value"], "old"
            )
            admitted = [query for query in queries[:-1] if query not in client.replies]
            client.call("propose", "kv", "set", {**key, "value": "new"}, timeout=TIMEOUT)
            self.assertEqual({client.wait(query, TIMEOUT)["value"] for query in admitted}, {"new"})


if __name__ == "__main__":
    main()
