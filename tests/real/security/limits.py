#!/usr/bin/env python3
"""Per-user limits, limits before authentication, and cancellation of pending reads."""
import contextlib
import json
import os
import re
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import wait_until  # noqa: E402
from command import main  # noqa: E402
from msgpack_rpc import RpcError, pack  # noqa: E402
from scheduling import cpu_bound  # noqa: E402
from secured import (
    ENDLESS_QUERY,
    TIMEOUT,
    bearer,
    https,
    request,
    rpc,
    secured_cluster,
    users,
)  # noqa: E402

CONNECTIONS, PENDING = 16, 16384
WAITING_QUERY = ["kv", "get", {"key": "app/x"}, {"changed_from": 0, "timeout_ms": 600000}]


@cpu_bound
class Limits(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        stack = contextlib.ExitStack()
        cls.addClassCleanup(stack.close)
        limits = f"limits = {{ clients = {CONNECTIONS}, pending = {PENDING} }},"
        cls.node = stack.enter_context(secured_cluster(limits, n=1)).wait_leader()
        cls.admin = users(cls.node, "add", "boss", "--admin")

    def setUp(self):
        self.token = users(self.node, "add", "reader", "--read", "app/", "--observe")
        self.addCleanup(users, self.node, "remove", "reader")
        self.wait_for_metric("clients", 0)

    def closing(self, connection):
        self.addCleanup(connection.close)
        return connection

    def connect(self, token=None):
        return self.closing(rpc(self.node, token))

    def send_http(self, method, path, body, token):
        connection = self.closing(https(self.node))
        connection.request(method, path, body, bearer(token))
        return connection

    def wait_for_metric(self, suffix, value):
        def current():
            page = request(self.node, "GET", "/metrics", token=self.admin)[1].decode()
            return int(re.search(rf"^moonkeeper_\w*{suffix} (\d+)$", page, re.M)[1])

        wait_until(lambda: current() == value, TIMEOUT, f"{suffix} to be {value}")

    def assert_fails(self, code, function, *arguments):
        with self.assertRaises(RpcError) as caught:
            function(*arguments)
        self.assertEqual(caught.exception.code, code)

    def test_a_user_gets_half_of_the_connections(self):
        for _ in range(CONNECTIONS // 2):
            self.connect(self.token)
        extra = self.connect()
        self.assert_fails("busy", extra.call, "login", self.token)
        self.assert_fails("busy", extra.call, "members")
        for _ in range(CONNECTIONS):
            self.connect()
        self.connect(self.admin).call("members")

    def test_a_user_gets_half_of_the_waiting_reads_until_it_disconnects(self):
        clients = [self.connect(self.token) for _ in range(2)]
        for client in clients:
            client.sock.sendall(pack([0, 0, "query", WAITING_QUERY]) * (PENDING // 4 + 1))
        self.wait_for_metric("pending", PENDING * 7 // 8 // 2)
        self.assert_fails("busy", self.connect(self.token).call, "query", *WAITING_QUERY)
        self.connect(self.admin).call("query", "kv", "get", {"key": "app/x"})
        for client in clients:
            client.close()
        self.wait_for_metric("pending", 0)

    def test_an_observer_cannot_exhaust_the_calls_to_scripts(self):
        client, errors, count = self.connect(self.token), set(), 2000
        client.sock.sendall(b"".join(pack([0, 1000 + i, "events", []]) for i in range(count)))
        for i in range(count):
            try:
                client.wait(1000 + i, TIMEOUT)
            except RpcError as error:
                errors.add(str(error))
        self.assertEqual(len(errors), 1, errors)
        self.assertIn("requests to apps", errors.pop())
        client.call("events", timeout=TIMEOUT)

    def test_closing_an_http_connection_cancels_its_read(self):
        body = json.dumps(dict(zip(("machine", "query", "args", "options"), ENDLESS_QUERY)))
        connection = self.send_http("POST", "/query", body, self.token)
        self.wait_for_metric("pending", 1)
        connection.close()
        self.wait_for_metric("pending", 0)

    def test_removed_users_and_unauthenticated_clients_are_disconnected(self):
        token = users(self.node, "add", "temporary", "--read", "app/")
        removed, unauthenticated = self.connect(token), self.connect()
        read = removed.send("query", *ENDLESS_QUERY)
        self.wait_for_metric("pending", 1)
        idle = [self.send_http("GET", "/kv/app/x", None, shown) for shown in (token, None)]
        for connection in idle:
            connection.getresponse().read()
        users(self.node, "remove", "temporary")
        self.assert_fails("denied", removed.wait, read)
        for connection in removed, unauthenticated, *idle:
            connection.sock.settimeout(TIMEOUT)
            self.assertEqual(connection.sock.recv(1), b"")

    def test_large_requests_require_a_token(self):
        self.assert_fails("denied", self.connect().call, "members_join", *[None] * 9000)
        for token in None, "unknown":
            connection = self.closing(https(self.node))
            connection.request(
                "POST", "/v3/kv/put", headers={"Content-Length": "9000", **bearer(token)}
            )
            self.assertEqual(connection.getresponse().status, 413)  # No body was sent.
        self.assertEqual(request(self.node, "PUT", "/kv/large", "x" * 200000, self.admin)[0], 200)

    def test_the_gateway_neither_parses_nor_reveals_anything_without_a_token(self):
        for call in "kv/range", "lease/keepalive", "maintenance/status", "watch":
            self.assertIn(
                b"user name is empty", request(self.node, "POST", f"/v3/{call}", "{" * 100)[1]
            )
        members = json.loads(request(self.node, "POST", "/v3/cluster/member/list", "{")[1])
        self.assertEqual(
            members, {"members": [{"clientURLs": [f"https://127.0.0.1:{self.node.http}"]}]}
        )

    def test_the_number_of_values_in_a_request_is_limited(self):
        args = {"key": "app/x", "value": [0] * 150000}
        client = self.connect(self.token)
        self.assert_fails("too_large", client.call, "query", "kv", "get", args)
        client.call("query", "kv", "get", {"key": "app/x"})
        body = json.dumps({"machine": "kv", "query": "get", "args": args})
        self.assertEqual(request(self.node, "POST", "/query", body, self.token)[0], 413)

    def test_containers_count_as_several_values(self):
        args = {"key": "app/x", "value": [[]] * 15000}
        self.assert_fails("too_large", self.connect(self.token).call, "query", "kv", "get", args)
        body = json.dumps({"machine": "kv", "query": "get", "args": args})
        self.assertEqual(request(self.node, "POST", "/query", body, self.token)[0], 413)

    def test_write_transactions_are_limited_but_allow_the_documented_sizes(self):
        client = self.connect(users(self.node, "add", "writer", "--write", "w/"))
        self.addCleanup(users, self.node, "remove", "writer")

        def transact(ops):
            return client.call("propose", "kv", "txn", {"ops": ops})

        transact([{"op": "set", "key": "w/large", "value": "x" * 1000000}])
        for batch in range(8):
            transact(
                [{"op": "set", "key": f"w/k/{batch}/{i}", "value": "x" * 50} for i in range(125)]
            )
        page = {"op": "list", "prefix": "w/k/", "limit": 1000}
        transact([page])
        self.assert_fails("rejected", transact, [page] * 2)
        self.connect(self.admin).call("propose", "kv", "txn", {"ops": [page] * 2})
        transact([{"op": "delete_range", "prefix": "w/k/"}])

    def test_a_read_only_user_adds_nothing_to_the_log(self):
        client, transaction = self.connect(self.token), {"ops": [{"op": "get", "key": "app/x"}]}
        committed = self.connect(self.admin).call("propose", "kv", "txn", transaction)
        self.assertEqual(
            client.call("propose", "kv", "txn", transaction), committed
        )  # Includes the index.

    def test_the_work_of_a_transaction_is_limited(self):
        client, get = self.connect(self.token), {"op": "get", "key": "app/zeros"}
        self.connect(self.admin).call(
            "propose", "kv", "set", {"key": "app/zeros", "value": [0] * 50000}
        )
        client.call("query", "kv", "txn", {"ops": [get]})
        self.assert_fails("rejected", client.call, "query", "kv", "txn", {"ops": [get] * 10})
        admin = self.connect(self.admin)
        admin.call("query", "kv", "txn", {"ops": [get] * 10})
        self.assert_fails("rejected", admin.call, "query", "kv", "txn", {"ops": [get] * 20})
        self.assert_fails("too_large", client.call, "query", "kv", "txn", {"ops": [get] * 5000})

    def test_large_json_is_converted_with_the_permissions_of_its_sender(self):
        value = [i / 7 for i in range(20000)]
        body = json.dumps(
            {"machine": "kv", "command": "set", "args": {"key": "app/list", "value": value}}
        )
        writes = [
            self.send_http("POST", "/propose", body, token) for token in (self.token, self.admin)
        ]
        self.assertEqual([write.getresponse().status for write in writes], [403, 200])
        reads = [self.send_http("GET", "/kv/app/list", None, self.token) for _ in range(10)]
        for read in reads:
            self.assertEqual(json.load(read.getresponse())["value"], value)


if __name__ == "__main__":
    main()
