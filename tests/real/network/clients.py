#!/usr/bin/env python3
"""Checks that slow, stalled, disconnecting or numerous RPC clients do not affect other clients.

garbage.py covers malformed input."""
import os
import socket
import struct
import sys
import time
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, failure, main  # noqa: E402
from msgpack_rpc import Client, Incomplete, pack, unpack_first  # noqa: E402

CONNECTIONS = 200
CLIENTS_MAX = 300  # limits.clients
BIG = 2000  # value size in bytes
# Memory bound per client: 1 MiB of unsent replies plus the replies to 4096 requests in flight. A
# buffer can be twice the size of its contents and is copied when it grows.
HELD_MAX = 48 << 20
LARGE = 900_000
LARGE_HELD_MAX = 24 << 20  # 1 MiB, one reply, its source copy and allocator overhead
LATENCY_MAX_MS = 500  # Latency bound for other clients, with a margin for loaded hosts.


class Clients(unittest.TestCase):
    def setUp(self):
        self.cluster = Cluster(BINARY, n=1, extra=f"limits = {{ clients = {CLIENTS_MAX} }},")
        self.cluster.__enter__()
        self.node = self.cluster.wait_leader()
        self.pid = self.node.node_pid()
        self.bystander = Client(f"127.0.0.1:{self.node.client}", 10)

    def tearDown(self):
        self.bystander.close()
        self.cluster.__exit__(*failure(self))

    def connect(self):
        return socket.create_connection(("127.0.0.1", self.node.client), 10)

    def memory_kib(self):
        with open(f"/proc/{self.pid}/status") as f:
            return next(int(line.split()[1]) for line in f if line.startswith("VmRSS"))

    def assert_healthy(self, calls=20):
        """Checks that the node has not restarted and still serves another client promptly."""
        slowest = 0.0
        for i in range(calls):
            begin = time.monotonic()
            self.bystander.call("propose", "kv", "set", {"key": "bystander", "value": i}, {})
            slowest = max(slowest, (time.monotonic() - begin) * 1000)
        self.assertEqual(self.node.node_pid(), self.pid)
        self.assertLess(slowest, LATENCY_MAX_MS)

    def replies(self, s, count):
        """Reads count replies and returns {msgid: (error, result)}."""
        out, data = {}, b""
        while len(out) < count:
            try:
                (_, msgid, error, result), used = unpack_first(data)
                out[msgid], data = (error, result), data[used:]
            except Incomplete:
                more = s.recv(1 << 20)
                self.assertTrue(more, f"closed after {len(out)} of {count} replies")
                data += more
        return out

    def test_fragmented_request(self):
        request = pack([0, 7, "propose", ["kv", "set", {"key": "slow", "value": 1}, {}]])
        with self.connect() as s:
            s.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for i, byte in enumerate(request):
                s.sendall(bytes([byte]))
                if i % 16 == 0:
                    self.assert_healthy(1)
            self.assertIsNone(self.replies(s, 1)[7][0])

    def test_many_concurrent_connections(self):
        clients = [Client(f"127.0.0.1:{self.node.client}", 10) for _ in range(CONNECTIONS)]
        waiting = [
            (c, c.send("propose", "kv", "set", {"key": f"many/{i}", "value": i}, {}))
            for i, c in enumerate(clients)
        ]
        for c, msgid in waiting:
            self.assertIn("version", c.wait(msgid, 20))
        self.assert_healthy()
        for c in clients:
            c.close()

    def test_excess_connections_are_closed(self):
        connections = [self.connect() for _ in range(CLIENTS_MAX + 50)]

        def closed(s):
            s.setblocking(False)
            try:
                return s.recv(1) == b""
            except BlockingIOError:
                return False
            except ConnectionResetError:
                return True

        gone = set()

        def enough():
            gone.update(i for i, s in enumerate(connections) if i not in gone and closed(s))
            return len(gone) >= 50

        wait_until(enough, 10, "excess connections to close")
        self.assert_healthy()
        for s in connections:
            s.close()
        wait_until(self.node.status, 10, "a free connection slot")

    def test_disconnect_with_requests_in_flight(self):
        for i in range(CONNECTIONS):
            s = self.connect()
            s.sendall(
                b"".join(
                    pack([0, j, "propose", ["kv", "set", {"key": f"v/{i}/{j}", "value": 1}, {}]])
                    for j in range(20)
                )
            )
            if i % 2:  # Reset half of the connections.
                s.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            s.close()
        self.assert_healthy()

    def test_half_close_disconnects(self):
        """A half-close is indistinguishable from a disconnect, so pending replies may be
        dropped."""
        with self.connect() as s:
            s.sendall(
                b"".join(
                    pack([0, j, "propose", ["kv", "set", {"key": f"half/{j}", "value": j}, {}]])
                    for j in range(50)
                )
            )
            s.shutdown(socket.SHUT_WR)
            while s.recv(65536):
                pass
        self.assert_healthy()

    def test_stalled_reader_gets_backpressure(self):
        """Reply buffering is bounded, and no reply is missing when the client resumes reading."""
        self.bystander.call("propose", "kv", "set", {"key": "big", "value": "x" * BIG}, {})
        self.assert_healthy(
            256
        )  # Advance the log index so that all later replies have the same size.
        before = self.memory_kib()
        request = pack([0, 1, "query", ["kv", "get", {"key": "big"}, {"read": "local"}]])
        with self.connect() as s:
            asked = self.send_until_blocked(s, request * 1000) / len(request)
            self.assertGreater(asked * BIG, 2 * HELD_MAX, "too few requests to exercise the limit")
            self.assert_healthy()
            self.assertLess((self.memory_kib() - before) * 1024, HELD_MAX)
            whole = int(asked)
            reply = len(self.raw_reply(request))
            left = whole * reply
            while left > 0:
                data = s.recv(min(left, 1 << 20))
                self.assertTrue(data, f"closed with {left} bytes to come")
                left -= len(data)
        self.assert_healthy()

    def test_stalled_reader_with_large_replies_uses_bounded_memory(self):
        """Computing all replies eagerly would take 3.6 GB. Deferred queries must still succeed
        when the client reads them after their timeout."""
        self.bystander.call("propose", "kv", "set", {"key": "large", "value": "x" * LARGE}, {})
        before = self.memory_kib()
        with self.connect() as s:
            s.sendall(
                b"".join(
                    pack([0, i, "query", ["kv", "get", {"key": "large"}, {"timeout_ms": 1000}]])
                    for i in range(4000)
                )
            )
            for _ in range(20):
                self.assert_healthy(5)
                self.assertLess((self.memory_kib() - before) * 1024, LARGE_HELD_MAX)
            time.sleep(1.2)  # Exceed the query timeout.
            replies = self.replies(s, 60)
            self.assertEqual([e for e, _ in replies.values() if e is not None], [])
            self.assertLess((self.memory_kib() - before) * 1024, LARGE_HELD_MAX)
        self.assert_healthy()

    def send_until_blocked(self, s, requests):
        """Sends until the node stops reading. Returns the number of bytes sent."""
        s.setblocking(False)
        sent, last = 0, time.monotonic()
        while time.monotonic() - last < 0.3:
            try:
                sent += s.send(requests[sent % len(requests) :])
                last = time.monotonic()
            except BlockingIOError:
                self.assert_healthy(1)
        s.settimeout(20)
        return sent

    def raw_reply(self, request):
        with self.connect() as s:
            s.sendall(request)
            data = b""
            while True:
                data += s.recv(1 << 20)
                try:
                    return data[: unpack_first(data)[1]]
                except Incomplete:
                    pass


if __name__ == "__main__":
    main()
