#!/usr/bin/env python3
"""Checks that stalled, incomplete or numerous HTTP requests neither exhaust memory nor block
other clients."""
import http.client
import os
import socket
import sys
import time
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import raise_file_limit, Cluster, wait_until  # noqa: E402
from command import BINARY, failure, main  # noqa: E402
from stopwatch import Stopwatch  # noqa: E402

CONNECTIONS_MAX = 2048
LARGE = 900_000
BUDGET_BYTES = 32 << 20  # Clients that need no token get twice as much.
HELD_MAX_KIB = 96 << 10  # The budget, one response with its copies, and allocator overhead.
TIMEOUT = 20
BUSY_HOST_TIMEOUT = 120


class HttpClients(unittest.TestCase):
    def setUp(self):
        raise_file_limit()
        limits = f"limits = {{ client_bytes = {BUDGET_BYTES}, http_clients = {CONNECTIONS_MAX} }},"
        self.cluster = Cluster(BINARY, n=1, extra=limits)
        self.cluster.__enter__()
        self.node = self.cluster.wait_leader()
        self.pid = self.node.node_pid()
        self.sockets = []
        self.assertEqual(self.request("PUT", "/kv/large", "x" * LARGE), 200)
        self.before = self.memory_kib()

    def tearDown(self):
        for s in self.sockets:
            s.close()
        self.cluster.__exit__(*failure(self))

    def memory_kib(self):
        with open(f"/proc/{self.pid}/status") as f:
            return next(int(line.split()[1]) for line in f if line.startswith("VmRSS"))

    def peak_kib(self):
        with open(f"/proc/{self.pid}/status") as f:
            return next(int(line.split()[1]) for line in f if line.startswith("VmHWM"))

    def request(self, method, path, body=None):
        stopwatch = Stopwatch([self.pid])
        connection = http.client.HTTPConnection(
            "127.0.0.1", self.node.http, timeout=BUSY_HOST_TIMEOUT
        )
        try:
            connection.request(method, path, body)
            response = connection.getresponse()
            response.read()
            stopwatch.assert_below(TIMEOUT, f"{method} {path}")
            return response.status
        finally:
            connection.close()

    def connect(self):
        s = socket.socket()
        s.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)  # Keeps unread data in the node.
        s.settimeout(TIMEOUT)
        s.connect(("127.0.0.1", self.node.http))
        self.sockets.append(s)
        return s

    def push(self, s, data):
        """Sends as much data as possible without blocking and returns the byte count."""
        s.setblocking(False)
        sent = 0
        try:
            while sent < len(data):
                sent += s.send(data[sent:])
        except (BlockingIOError, ConnectionError):
            pass
        return sent

    def open_connections(self):
        """Returns the number of established connections on the node's HTTP port."""
        with open("/proc/net/tcp") as f:
            port = f":{self.node.http:04X}"
            return sum(x.split()[1].endswith(port) and x.split()[3] == "01" for x in f)

    def assert_healthy(self):
        self.assertEqual(self.request("GET", "/livez"), 200)
        self.assertEqual(self.node.node_pid(), self.pid)
        grown = self.peak_kib() - self.before
        print(f"  grew by {grown >> 10} MiB at most", file=sys.stderr)
        self.assertLess(grown, HELD_MAX_KIB)

    def test_pipelining_client_that_never_reads(self):
        s = self.connect()
        requests = b"GET /kv/large HTTP/1.1\r\nHost: localhost\r\n\r\n" * 20000
        end = time.monotonic() + 3
        while time.monotonic() < end:
            self.push(s, requests)
            self.assertEqual(self.request("GET", "/livez"), 200)
        self.assert_healthy()

    def test_many_unread_large_responses(self):
        for _ in range(150):  # 128 MiB
            self.push(self.connect(), b"GET /kv/large HTTP/1.1\r\nHost: localhost\r\n\r\n")
        # A client that reads is still served, after the earlier responses have been generated.
        wait_until(lambda: self.request("GET", "/kv/large") == 200, 60, "a response")
        self.assert_healthy()

    def test_many_incomplete_large_requests(self):
        head = b"PUT /kv/slow HTTP/1.1\r\nHost: localhost\r\nContent-Length: 4000000\r\n\r\n"
        waiting = [(self.connect(), memoryview(head + b"x" * 3_900_000)) for _ in range(80)]
        end = time.monotonic() + TIMEOUT
        while waiting and time.monotonic() < end:
            still = []
            for s, left in waiting:
                s.setblocking(False)
                try:
                    left = left[s.send(left) :]
                    if left:
                        still.append((s, left))
                except BlockingIOError:
                    still.append((s, left))
                except ConnectionError:
                    pass  # The node closed the connection.
            waiting = still
        self.assertEqual(self.request("PUT", "/kv/whole", "x" * LARGE), 200)
        self.assert_healthy()

    def test_incomplete_requests_beyond_the_connection_limit(self):
        for i in range(CONNECTIONS_MAX + 200):
            self.push(self.connect(), b"GET /livez HTT")
            if i % 50 == 0:  # Complete requests must succeed throughout.
                self.assertEqual(self.request("GET", "/livez"), 200)
        wait_until(
            lambda: self.open_connections() <= CONNECTIONS_MAX,
            TIMEOUT,
            "excess connections to close",
        )
        self.assertGreater(self.open_connections(), CONNECTIONS_MAX // 2)
        self.assert_healthy()


if __name__ == "__main__":
    main()
