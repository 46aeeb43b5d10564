#!/usr/bin/env python3
"""Tests streaming responses from scripts: scale, limits, backpressure, disconnects and shutdown."""
import os
import socket
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import raise_file_limit, Cluster, wait_until  # noqa: E402
from command import BINARY, failure, main  # noqa: E402

STREAMS = 1000
STREAMS_MAX = 1536  # three quarters of the connections
SCRIPT = """
local mk = require "moonkeeper"
local open, sent = 0, 0
mk.http.route("GET", "/news", function()
  return { body = function(send)
    open = open + 1
    mk.task.defer(function() open = open - 1 end)
    local watch <close> = mk.kv.watch "news/"
    send "created\\n"
    for event in watch do send(event.value .. "\\n") end
  end }
end)
mk.http.route("GET", "/flood", function()
  return { body = function(send)
    sent = 0
    while send(("x"):rep(1000)) do sent = sent + 1000 end
  end }
end)
mk.http.route("GET", "/counters", function() return { body = open .. " " .. sent } end)
"""


class Streams(unittest.TestCase):
    def setUp(self):
        raise_file_limit()
        self.cluster = Cluster(BINARY, n=1, extra="limits = { http_clients = 2048 },")
        script = os.path.join(self.cluster.directory, "streams.lua")
        with open(script, "w", encoding="utf-8") as f:
            f.write(SCRIPT)
        self.cluster.set_apps(f'{{ script = "{script}" }}')
        self.cluster.__enter__()
        self.node = self.cluster.wait_leader()
        wait_until(lambda: self.node.http_request("GET", "/counters")[0] == 200, 10, "the script")

    def tearDown(self):
        self.cluster.__exit__(*failure(self))

    def counters(self):
        return [int(x) for x in self.node.http_request("GET", "/counters")[1].split()]

    def memory_kib(self):
        with open(f"/proc/{self.node.node_pid()}/status") as f:
            return next(int(line.split()[1]) for line in f if line.startswith("VmRSS"))

    def stream(self, path):
        s = socket.create_connection(("127.0.0.1", self.node.http), 20)
        self.addCleanup(s.close)
        s.sendall(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        return s

    def read_until(self, s, end):
        got = b""
        while not got.endswith(end):
            more = s.recv(65536)
            self.assertNotEqual(more, b"", got[-200:])
            got += more
        return got

    def test_thousand_concurrent_streams(self):
        before = self.memory_kib()
        streams = [self.stream("/news") for _ in range(STREAMS)]
        for s in streams:  # Each send() produces one chunk.
            self.assertIn(b"\r\n\r\n8\r\ncreated\n\r\n", self.read_until(s, b"created\n\r\n"))
        self.assertEqual(self.node.http_request("PUT", "/kv/news/a", "first")[0], 200)
        for s in streams:
            self.assertEqual(self.read_until(s, b"first\n\r\n"), b"6\r\nfirst\n\r\n")
        grown = self.memory_kib() - before
        print(f"  {grown / STREAMS:.1f} KiB per stream", file=sys.stderr)
        self.assertLess(grown, 64 * STREAMS)
        for s in streams:
            s.close()
        wait_until(lambda: self.counters()[0] == 0, 20, "the stream tasks to finish")

    def test_streams_never_take_the_last_connection(self):
        streams = [self.stream("/news") for _ in range(STREAMS_MAX + 100)]
        responses = [s.recv(12) for s in streams]
        self.assertEqual(responses.count(b"HTTP/1.1 200"), STREAMS_MAX)
        self.assertEqual(responses.count(b"HTTP/1.1 503"), 100)
        self.assertEqual(self.node.http_request("GET", "/livez")[0], 200)

    def test_slow_reader_blocks_the_sender(self):
        s = self.stream("/flood")
        self.read_until(s, b"x\r\n")

        def is_stalled():
            sent = self.counters()[1]
            return sent > 0 and sent == self.counters()[1] == self.counters()[1] and sent

        sent = wait_until(is_stalled, 20, "the script to block")
        self.assertLess(sent, 16 << 20)  # socket buffers plus a margin
        for _ in range(sent // 1000):
            s.recv(65536)
        wait_until(lambda: self.counters()[1] > sent, 20, "the script to resume")

    def test_open_streams_do_not_block_shutdown(self):
        s = self.stream("/news")
        self.read_until(s, b"created\n\r\n")
        self.node.stop()
        while s.recv(65536):
            pass


if __name__ == "__main__":
    main()
