#!/usr/bin/env python3
"""Invalid requests get a 4xx status, and no stored value breaks a read or a watch, and no client floods the log."""
import contextlib
import http.client
import json
import os
import sys
import tempfile
import time
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from etcd_gateway import Gateway, Watch, text  # noqa: E402
from etcd_grpc import EtcdClient  # noqa: E402
from grpc_client import GrpcError  # noqa: E402
from msgpack_rpc import Client  # noqa: E402
from scheduling import cpu_bound  # noqa: E402

APPS = '{ script = "bundled:etcd", config = { stall_timeout_ms = 2000 } }, { script = "bundled:request" }'
BINARY_KEY = text(b"\xff\xc3")

# Values that JSON cannot represent, or that are expensive to decode or to convert.
VALUES = {
    "nan": (float("nan"), b"null"),
    "infinity": ([float("inf")], b"[null]"),
    "binary": ([b"\xff"], b'[{"base64":"/w=="}]'),
    "binary_key": ({b"\xff": 1}, b'{"\\ufffd":1}'),
    "number_keys": ({2: 1, 2.5: 2}, b'{"2":1,"2.5":2}'),
    "large_map": ({f"{i:05}": 0 for i in range(70000)}, None),
    "floats": ([1e-300 / 3] * 40000, None),
}


@cpu_bound
class HostileInput(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.started = time.time()
        cls.node = cls.enterClassContext(Cluster(BINARY, n=1, apps=APPS)).wait_settled()

    def tearDown(self):
        with open(self.node.log, errors="replace") as log:
            self.assertNotIn("script error", log.read())

    def tasks(self):
        done = moonkeeper(
            "apps", "tasks", "etcd", "-o", "json", env={"MOONKEEPER_DATA_DIR": self.node.data}
        )
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def status(self, method, path, body=None):
        with contextlib.closing(
            http.client.HTTPConnection("127.0.0.1", self.node.http, timeout=60)
        ) as c:
            c.request(method, path, body)
            return c.getresponse().status

    def test_invalid_etcd_requests_are_client_errors(self):
        nested = {"compare": [{"key": "YQ=="}] * 60}
        malformed = [b'"\\\xc3\xa9"', b'{"key":"\xff"}', b"[" * 100, b"7"]
        expensive = [
            "{" + ",".join(f'"{i}":0' for i in range(100000)) + "}",
            "[" + "0.1," * 500000 + "0]",
        ]
        cases = [
            (call, body)
            for call in ("kv/range", "auth/authenticate", "watch", "lease/keepalive")
            for body in malformed + expensive
        ]
        cases += [("lease/keepalive", "{}" * 30000)]
        cases += [
            (call, json.dumps(request))
            for call, request in (
                ("kv/txn", {"compare": [{}] * 50000}),
                ("kv/txn", {"success": [{"request_txn": nested}] * 60}),
                ("kv/txn", {"success": [{"request_put": {"key": "YQ=="}, "request_txn": nested}]}),
                ("kv/range?" + "&".join(map(str, range(257))), {"key": "YQ=="}),
                ("kv/range", {"key": "YQ==", "sort_order": "é" * 100000}),
                ("kv/range", {"key": "YQ==", "limit": "1" * 1000000 + "x"}),
                ("kv/put", {"key": BINARY_KEY, "ignore_value": True}),
                ("kv/put", {"key": text(b"\xff" * 2000)}),
                ("auth/authenticate", {"password": "x" * 100000}),
            )
        ]
        for call, body in cases:
            with self.subTest(call=call, body=body[:40]):
                body = body if isinstance(body, bytes) else body.encode()
                self.assertIn(self.status("POST", "/v3/" + call, body), range(400, 500))

    def test_no_value_breaks_a_read_or_a_watch(self):
        client = self.enterContext(contextlib.closing(Client(self.node.address(), 60)))
        grpc = self.enterContext(contextlib.closing(EtcdClient(self.node.http)))
        gateway = Gateway(self.node.http)
        self.addCleanup(gateway.connection.close)
        watch = Watch(self, gateway, key=text(b"v/"), range_end=text(b"v0"))
        for name, (value, expected) in VALUES.items():
            with self.subTest(name):
                key = b"v/" + name.encode()
                expected = expected or json.dumps(value, separators=(",", ":")).encode()
                client.call("propose", "kv", "set", {"key": key, "value": value}, timeout=60)
                self.assertEqual(watch.next()["events"][0]["kv"]["value"], text(expected))
                self.assertEqual(grpc.call("Range", key=key)["kvs"][0]["value"], expected)
                self.assertEqual(
                    grpc.call("Range", key=key, range_end=key + b"\0")["kvs"][0]["value"], expected
                )
                found = gateway.post(
                    "kv/txn", {"success": [{"request_range": {"key": text(key)}}]}
                )[1]
                self.assertEqual(
                    found["responses"][0]["response_range"]["kvs"][0]["value"], text(expected)
                )
                self.assertEqual(self.status("GET", "/kv/" + key.decode()), 200)
        for output in "table", "json":
            done = moonkeeper("kv", "list", "v/", "-o", output, "-e", self.node.address())
            self.assertEqual(done.returncode, 0, done.stderr)

    def test_stalled_reader_is_not_a_script_error(self):
        writer = self.enterContext(contextlib.closing(EtcdClient(self.node.http)))
        reader = self.enterContext(contextlib.closing(EtcdClient(self.node.http, window=1000)))
        revision = writer.call("Put", key=b"large", value=b"x" * 1000000)["header"]["revision"]
        calls = [
            reader.open("Range").send(end=True, key=b"large"),
            reader.open("Watch").send(create_request={"key": b"large", "start_revision": revision}),
        ]
        while min(len(call.stream.data) for call in calls) < 1000:
            reader.channel.read_frame()
        wait_until(lambda: "etcd/transport" not in self.tasks(), 60, "the calls to be aborted")
        reader.channel.set_window(1 << 30)
        for call in calls:
            with self.assertRaises(GrpcError):
                while call.receive():
                    pass

    def test_validating_long_keys_does_not_exceed_the_cpu_time_limit(self):
        cluster = Cluster(BINARY, n=1, apps=APPS, extra="limits = { script_budget_ms = 100 },")
        grpc = self.enterContext(
            contextlib.closing(EtcdClient(self.enterContext(cluster).wait_settled().http))
        )
        stem = bytes(4000)
        deletes = [{"request_delete_range": {"key": stem + b"a", "range_end": stem + b"b"}}] * 64
        puts = [{"request_put": {"key": stem + b"c%d" % i}} for i in range(64)]
        with self.assertRaisesRegex(GrpcError, "status 3"):
            grpc.call("Txn", success=deletes + puts)

    def test_notify_forwards_a_value_that_is_expensive_to_encode(self):
        path = os.path.join(self.enterContext(tempfile.TemporaryDirectory()), "received")
        app = (
            """{ script = "bundled:notify", config = { argv = { "sh", "-c", "cat >> %s" },
            forward = { { name = "f", prefix = "v/" } } } }"""
            % path
        )
        cluster = Cluster(BINARY, n=1, apps=app, extra="limits = { script_budget_ms = 200 },")
        node = self.enterContext(cluster).wait_settled()
        client = self.enterContext(contextlib.closing(Client(node.address(), 60)))
        wait_until(
            lambda: "v/" in str(client.call("query", "kv", "subscriptions", {})),
            60,
            "the subscription",
        )
        client.call(
            "propose", "kv", "set", {"key": "v/floats", "value": [1e-300 / 3] * 140000}, timeout=60
        )
        wait_until(
            lambda: os.path.exists(path) and os.path.getsize(path) > 3000000, 60, "the notification"
        )

    def test_log_messages_are_rate_limited(self):
        client = self.enterContext(contextlib.closing(Client(self.node.address(), 60)))
        for i in range(200):
            client.call("propose", "kv", "set", {"key": "k", "value": i})
            client.call("snapshot")
        periods = time.time() // 10 - self.started // 10 + 1
        with open(self.node.log, errors="replace") as log:
            lines = log.read().count('msg="snapshot created"')
        self.assertTrue(0 < lines <= 50 * periods, lines)


if __name__ == "__main__":
    main()
