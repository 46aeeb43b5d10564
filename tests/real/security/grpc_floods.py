#!/usr/bin/env python3
"""Hostile HTTP/2 clients attack the leader. They must not cause an election, disturb another client or
make the node buffer without limit."""
import contextlib
import itertools
import os
import ssl
import struct
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
import grpc_client as h2  # noqa: E402
from cluster import wait_until  # noqa: E402
from command import main  # noqa: E402
from etcd_grpc import METHODS, EtcdClient, delimited, encode  # noqa: E402
from scheduling import cpu_bound  # noqa: E402
from secured import TLS, secured_cluster, users  # noqa: E402

# A long election timeout tolerates a busy test host. MK_ATTACK_SECONDS selects the default.
ELECTION_MS = None if "MK_ATTACK_SECONDS" in os.environ else (3000, 3200)
PING = h2.frame(h2.PING, 0, 0, bytes(8))
# A user is disconnected above 32 MiB, and may have 2,048 long-lived calls.
LIMITS = "limits = { client_bytes = 48 << 20, http_clients = 1024 },"

ENDLESS_CALL = """
local mk = require "moonkeeper"
mk.http.route("GRPC", "/test/:method", function()
  return { body = function(send) send "\\0\\0\\0\\0\\0" mk.task.event():wait() end }
end, { permission = "public" })
"""


@cpu_bound
class Floods(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        script = cls.enterClassContext(tempfile.NamedTemporaryFile("w", suffix=".lua"))
        script.write(ENDLESS_CALL)
        script.flush()
        app = f'{{ name = "endless", script = "{script.name}" }}'
        cls.node = cls.enterClassContext(
            secured_cluster(LIMITS, app, election_ms=ELECTION_MS)
        ).wait_leader()
        cls.token = users(cls.node, "add", "reader", "--read", "a")
        cls.admin = EtcdClient(cls.node.http, users(cls.node, "add", "admin", "--admin"), tls=True)
        cls.addClassCleanup(cls.admin.close)
        cls.term = cls.admin.call("Put", key=b"a", value=b"x" * 60000)["header"]["raft_term"]

    def tearDown(self):
        # After a failed write, Python 3.13 can leave an entry in OpenSSL's error queue and then report it
        # for another connection. Creating a TLS object clears the queue.
        TLS.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO())
        self.assertEqual(self.admin.call("Put", key=b"b")["header"]["raft_term"], self.term)

    def connect(self, token, **options):
        client = self.enterContext(
            contextlib.closing(EtcdClient(self.node.http, token, tls=True, **options))
        )
        client.call("MemberList")
        return client

    def headers(self, number, flags=h2.END_HEADERS):
        return h2.frame(
            h2.HEADERS, flags, number, h2.header_block(METHODS["Range"][0], {"token": self.token})
        )

    def flood(self, client, chunks):
        """Sends without reading. Returns whether the node closed the connection."""
        try:
            for chunk in chunks:
                client.channel.socket.sendall(chunk)
        except OSError as error:
            self.assertNotIsInstance(error, TimeoutError)
            return True
        return False

    def assert_disconnected(self, client, chunks):
        self.flood(client, chunks)
        wait_until(
            lambda: self.flood(client, [h2.frame(h2.PING, h2.ACK, 0, bytes(8))]), 25, "a disconnect"
        )

    def test_resets(self):
        request = h2.prefixed(encode("RangeRequest", {"key": b"absent"}))
        self.flood(
            self.connect(self.token),
            (
                self.headers(n)
                + h2.frame(h2.DATA, 0, n, request)
                + h2.frame(h2.RST_STREAM, 0, n, struct.pack(">I", 8))
                for n in range(3, 6000, 2)
            ),
        )

    def test_continuation_frames(self):
        client = self.connect(self.token)
        self.flood(client, [self.headers(3, flags=0)])
        self.assertTrue(
            self.flood(client, itertools.repeat(h2.frame(h2.CONTINUATION, 0, 3) * 1000, 10000))
        )

    def test_priority_frames(self):
        self.assert_disconnected(
            self.connect(self.token),
            (h2.frame(h2.PRIORITY, 0, n + 2, struct.pack(">IB", n, 1)) for n in range(3, 999, 2)),
        )

    def test_compressed_headers(self):
        indexed = b"\x40\x01x\x7f" + h2.varint(3000 - 127) + b"y" * 3000
        self.assert_disconnected(
            self.connect(self.token),
            [h2.frame(h2.HEADERS, h2.END_HEADERS, 3, indexed + b"\xbe" * 9000)],
        )

    def test_unread_ping_replies(self):
        self.assertTrue(self.flood(self.connect(self.token), itertools.repeat(PING * 1000, 10000)))

    def assert_some_are_disconnected(self, count, attack, **options):
        """Runs attack(client) on several connections, which together exceed a memory limit."""
        with self.assertRaises(OSError) as closed:
            clients = [self.connect(self.token, **options) for _ in range(count)]
            for client in clients:
                attack(client)
            for client in clients:
                client.call("MemberList")
        self.assertNotIsInstance(closed.exception, TimeoutError)

    def test_closed_flow_control_window(self):
        def attack(client):
            for _ in range(100):  # 6 MB
                stream = client.open("Range").send(end=True, key=b"a", serializable=True).stream
                while not stream.headers:
                    client.channel.read_frame()

        self.assert_some_are_disconnected(7, attack, window=1000)

    def test_incomplete_messages(self):
        def attack(client):
            for _ in range(1000):  # 16 MB
                client.open("Put").stream.write(h2.prefixed(bytes(16000))[:-1])
            client.call("MemberList")

        self.assert_some_are_disconnected(3, attack)

    def test_long_lived_calls_are_limited_and_leave_room_for_others(self):
        token = users(self.node, "add", "caller", "--read", "a")

        def start(client, count, method="first"):
            streams = [
                client.channel.open("/test/" + method, {"token": token}) for _ in range(count)
            ]
            for stream in streams:
                stream.write(h2.prefixed(b""), end=True)
            for stream in streams:
                self.assertEqual(stream.receive(), b"")
            return streams

        clients = [self.connect(token) for _ in range(2)]
        streams = start(clients[0], 1024)
        with self.assertRaisesRegex(h2.GrpcError, "status 8: .*too many long-lived calls"):
            start(clients[0], 1)
        streams[0].cancel()
        start(clients[0], 1)
        for i in range(8):
            start(clients[0], 16, f"other{i}")
        with self.assertRaisesRegex(h2.GrpcError, "status 8: "):
            start(clients[0], 1, "last")
        start(clients[1], 2047 - 1152)  # The canceled call may still count.
        with self.assertRaisesRegex(h2.GrpcError, "status 14: .*limits.http_clients"):
            start(clients[1], 2)
        for client in clients:  # This response is sent in chunks.
            self.assertEqual(len(client.call("Range", key=b"a")["kvs"][0]["value"]), 60000)

    def test_burst_of_calls_is_queued(self):
        """The responses exceed the user's budget. The waiting calls do not delay another method."""
        client = self.connect(self.token)
        client.channel.set_window(0)
        calls = [client.open("Range").send(end=True, key=b"a") for _ in range(1000)]
        while not calls[127].stream.headers:
            client.channel.read_frame()
        other = client.open("MemberList").send(end=True).stream
        while not other.headers:
            client.channel.read_frame()
        client.channel.set_window(h2.WINDOW_MAX)
        for call in calls:
            self.assertEqual(len(call.receive()["kvs"][0]["value"]), 60000)

    def test_burst_of_large_messages_is_flow_controlled(self):
        client = self.connect(self.token)
        data = h2.prefixed(encode("RangeRequest", {"key": b"absent"}) + delimited(99, bytes(60000)))
        streams = [client.open("Range").stream for _ in range(600)]  # 36 MB
        size = min(client.channel.initial_window, len(data) - 1)
        for stream in streams:
            stream.write(data[:size])
        for stream in streams:
            stream.write(data[size:], end=True)
            self.assertIsNotNone(stream.receive())

    def test_unauthenticated_messages_are_small(self):
        for token in None, "wrong":
            with self.assertRaisesRegex(h2.GrpcError, "limit is 8192"):
                self.connect(token).call("Authenticate", name="x" * 9000)

    def test_pings_and_calls_do_not_replace_authentication(self):
        pinging, calling = self.connect(None), self.connect(None)
        numbers = itertools.count(101, 2)

        def is_caller_disconnected():
            number = next(numbers)
            block = h2.header_block(METHODS["MemberList"][0], {})
            return self.flood(
                calling,
                [
                    h2.frame(h2.HEADERS, h2.END_HEADERS, number, block),
                    h2.frame(h2.DATA, 1, number, h2.prefixed(b"")),
                ],
            )

        wait_until(
            lambda: self.flood(pinging, [PING]) & is_caller_disconnected(), 60, "both disconnects"
        )


if __name__ == "__main__":
    main()
