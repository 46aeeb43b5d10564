#!/usr/bin/env python3
"""Tests `GET /changes` with an EventSource client: resumption, compaction, scale and slow
readers."""
import http.client
import json
import os
import socket
import sys
import unittest
from urllib.parse import quote

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, Cluster, raise_file_limit, wait_until  # noqa: E402
from command import BINARY, failure, main  # noqa: E402

STREAMS = 1000


class EventSource:
    """An EventSource: https://html.spec.whatwg.org/multipage/server-sent-events.html"""

    def __init__(self, test, node, query="", last_id=None):
        self.connection = http.client.HTTPConnection("127.0.0.1", node.http, timeout=20)
        test.addCleanup(self.connection.close)
        self.connection.request(
            "GET", "/changes" + query, headers={} if last_id is None else {"Last-Event-ID": last_id}
        )
        self.response = self.connection.getresponse()
        test.assertEqual(
            (self.response.status, self.response.headers["Content-Type"]),
            (200, "text/event-stream"),
        )
        self.last_id = last_id

    def block(self):
        """Reads one block. Returns its event, or None if it only sets the ID. Raises EOFError at
        the end of the stream."""
        name, data = "message", None
        while True:
            line = self.response.readline().decode()
            if not line:
                raise EOFError
            if line == "\n":
                return data and (name, json.loads(data))
            field, _, value = line.rstrip("\n").partition(": ")
            if field == "id":
                self.last_id = value
            elif field == "event":
                name = value
            elif field == "data":
                data = value

    def next(self):
        event = None
        while event is None:
            event = self.block()
        return event


class Changes(unittest.TestCase):
    def setUp(self):
        raise_file_limit()
        self.cluster = Cluster(BINARY, n=1, election_ms=SHORT_ELECTION_MS)
        self.cluster.__enter__()
        self.node = self.cluster.wait_settled()

    def tearDown(self):
        self.cluster.__exit__(*failure(self))

    def request(self, method, path, body=None):
        status, response = self.node.http_request(method, path, body)
        self.assertEqual(status, 200)
        return json.loads(response)

    def put(self, key, value="x"):
        return self.request("PUT", "/kv/" + quote(key), value)["index"]

    def test_log_replay_is_not_streamed(self):
        with Cluster(BINARY, n=2, election_ms=SHORT_ELECTION_MS) as cluster:
            self.node = cluster.wait_leader()
            self.put("old")
            for node in cluster.nodes:
                node.stop()
            self.node.start()
            wait_until(self.node.status, 30, "the node to respond")
            connection = http.client.HTTPConnection("127.0.0.1", self.node.http, timeout=60)
            self.addCleanup(connection.close)
            connection.request(
                "GET", "/changes"
            )  # The node cannot replay its log without a quorum.
            next(node for node in cluster.nodes if node is not self.node).start()
            while (response := connection.getresponse()).status >= 500:
                connection.close()
                connection.request("GET", "/changes")
            self.put("new")
            self.assertIn(
                b'"key":"new"', next(line for line in response if line.startswith(b"data:"))
            )

    def test_changes_are_filtered_by_prefix(self):
        first = self.put("ä/1")
        self.put("b")
        old, new = EventSource(
            self, self.node, f"?prefix={quote('ä/')}&from_index={first}"
        ), EventSource(self, self.node)
        name, change = old.next()
        self.assertEqual(
            (name, change["index"], change["key"], change["after"]["value"]),
            ("message", first, "ä/1", "x"),
        )
        self.assertIsNone(new.block())  # The first block only sets the position.
        gone = self.request("DELETE", "/kv/" + quote("ä/1"))["index"]
        for source in old, new:
            _, change = source.next()
            self.assertEqual(
                (change["index"], change["before"]["value"], "after" in change), (gone, "x", False)
            )
            self.assertEqual(source.last_id, str(gone))

    def test_resume_after_restart_misses_nothing(self):
        source = EventSource(self, self.node, "?prefix=a/")
        self.assertIsNone(source.block())  # The first block only sets the position.
        known = source.last_id
        self.node.stop()
        self.assertRaises((EOFError, OSError, http.client.HTTPException), source.next)
        self.node.start()
        self.cluster.wait_settled()
        ops = [{"op": "set", "key": f"a/{i}", "value": i} for i in range(3)]
        self.request(
            "POST",
            "/propose",
            json.dumps({"machine": "kv", "command": "txn", "args": {"ops": ops}}),
        )
        last = self.put("a/9")
        source = EventSource(self, self.node, "?prefix=a/", known)
        keys = []
        while source.last_id != str(last):
            if keys == ["a/0", "a/1"]:  # The ID advances only after the entry's last change.
                self.assertEqual(source.last_id, known)
            change = source.next()[1]
            self.assertEqual(change["last"], change["key"] in ("a/2", "a/9"))
            keys.append(change["key"])
        self.assertEqual(keys, ["a/0", "a/1", "a/2", "a/9"])

    def test_resume_from_a_future_index(self):
        ahead = self.node.status()["last_applied"] + 3
        source = EventSource(self, self.node, "?prefix=a", str(ahead - 1))
        indexes = [self.put("a") for _ in range(8)]
        self.assertEqual(source.next()[1]["index"], next(x for x in indexes if x >= ahead))

    def test_compaction_is_reported(self):
        first = self.put("a")
        idle = EventSource(self, self.node, "?prefix=none/")
        for _ in range(24):
            last = self.put("b", "x" * 900_000)
        source = EventSource(self, self.node, f"?from_index={first}")
        name, event = source.next()
        self.assertEqual((name, source.last_id), ("compacted", str(event["compacted"] - 1)))
        self.assertTrue(first < event["compacted"] <= last)
        self.assertEqual(source.next()[1]["index"], event["compacted"])
        wanted = self.put(
            "none/1"
        )  # Writes to other keys must not make an idle stream fall behind.
        name, event = idle.next()
        self.assertEqual((name, event["index"]), ("message", wanted))

    def test_invalid_parameters_are_rejected(self):
        connection = http.client.HTTPConnection("127.0.0.1", self.node.http, timeout=10)
        self.addCleanup(connection.close)
        for query in "prefix=" + "x" * 1025, "from_index=now", "from_index=" + "1" * 40, "perfix=a":
            connection.request("GET", "/changes?" + query)
            response = connection.getresponse()
            self.assertEqual(
                (response.status, json.load(response)["error"]["code"]), (400, "invalid")
            )

    def test_invalid_event_id_is_rejected(self):
        connection = http.client.HTTPConnection("127.0.0.1", self.node.http, timeout=10)
        self.addCleanup(connection.close)
        for last_id in "abc", "7x", "-1", str(2**64 - 1), "1" * 40:
            connection.request("GET", "/changes", headers={"Last-Event-ID": last_id})
            response = connection.getresponse()
            self.assertEqual(response.status, 400)
            self.assertIn("Last-Event-ID", json.load(response)["error"]["message"])

    def test_empty_event_id_is_ignored(self):
        self.put("old")
        source = EventSource(self, self.node, last_id="")
        self.put("new")
        self.assertEqual(source.next()[1]["key"], "new")

    def test_head_response_terminates(self):
        connection = http.client.HTTPConnection("127.0.0.1", self.node.http, timeout=10)
        self.addCleanup(connection.close)
        for _ in range(2):
            connection.request("HEAD", "/changes")
            response = connection.getresponse()
            self.assertEqual((response.status, response.read()), (200, b""))

    def memory_kib(self):
        with open(f"/proc/{self.node.node_pid()}/status") as f:
            return next(int(line.split()[1]) for line in f if line.startswith("VmRSS"))

    def test_thousand_concurrent_streams(self):
        before = self.memory_kib()
        sources = [EventSource(self, self.node, f"?prefix=a/{i % 10}") for i in range(STREAMS)]
        for source in sources:
            self.assertIsNone(source.block())
        print(f"  {(self.memory_kib() - before) / STREAMS:.1f} KiB per stream", file=sys.stderr)
        self.assertLess(self.memory_kib() - before, 64 * STREAMS)
        indexes = [self.put(f"a/{i}") for i in range(10)]
        for i, source in enumerate(sources):
            self.assertEqual(source.next()[1]["index"], indexes[i % 10])
        self.node.stop()  # Open streams must not block the shutdown.

    def test_slow_reader_does_not_block_others(self):
        slow = socket.create_connection(("127.0.0.1", self.node.http), 20)
        self.addCleanup(slow.close)
        slow.sendall(b"GET /changes HTTP/1.1\r\nHost: localhost\r\n\r\n")
        self.assertTrue(slow.recv(12))
        before = self.memory_kib()
        quick = EventSource(self, self.node)
        for _ in range(60):
            index = self.put("a", "x" * 900_000)
            self.assertEqual(quick.next()[1]["index"], index)
        # Allows for the log cache and one shared 16 MiB change history.
        self.assertLess(self.memory_kib() - before, 150 << 10)
        slow.close()
        wait_until(lambda: self.put("a"), 10, "another write")


if __name__ == "__main__":
    main()
