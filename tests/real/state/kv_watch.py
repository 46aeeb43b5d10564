#!/usr/bin/env python3
"""Tests `moonkeeper kv watch`, including resumption after restarts and compaction."""
import json
import os
import subprocess
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, Cluster  # noqa: E402
from command import BINARY, environment, failure, main  # noqa: E402
from msgpack_rpc import Client  # noqa: E402


class KvWatch(unittest.TestCase):
    def setUp(self):
        self.cluster = Cluster(BINARY, election_ms=SHORT_ELECTION_MS)
        self.cluster.__enter__()
        self.cluster.wait_settled()

    def tearDown(self):
        self.cluster.__exit__(*failure(self))

    def propose(self, command, **args):
        node = self.cluster.wait_leader()
        client = Client(f"127.0.0.1:{node.client}", 10)
        try:
            return client.call("propose", "kv", command, args)["index"]
        finally:
            client.close()

    def watch(self, *args):
        endpoints = ",".join(f"127.0.0.1:{x.client}" for x in self.cluster.nodes)
        process = subprocess.Popen(
            [BINARY, "kv", "watch", "-e", endpoints, *args],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=environment(),
        )
        self.addCleanup(process.communicate)
        self.addCleanup(process.kill)
        return process

    def test_each_change_is_a_line(self):
        first = self.propose("set", key="a/x", value=1)
        self.propose("set", key="b", value=1)
        second = self.propose("delete", key="a/x")
        watch = self.watch("a/", "--from-index", str(first))
        self.assertEqual(
            json.loads(watch.stdout.readline()),
            {
                "index": first,
                "key": "a/x",
                "last": True,
                "after": {"changes": 1, "created": first, "value": 1, "version": first},
            },
        )
        gone = json.loads(watch.stdout.readline())
        self.assertEqual(
            (gone["index"], gone["before"]["value"], "after" in gone), (second, 1, False)
        )
        third = self.propose("set", key="a/y", value="ä")
        self.assertEqual(json.loads(watch.stdout.readline())["index"], third)
        self.propose(
            "txn", ops=[{"op": "set", "key": key, "value": 1} for key in ("a/1", "a/2", "b")]
        )
        self.assertEqual(
            [json.loads(watch.stdout.readline())["last"] for _ in range(2)], [False, True]
        )

    def test_watch_resumes_after_restart(self):
        read = self.propose("set", key="a", value=1)
        last = self.propose("set", key="a", value=2)
        for node in self.cluster.nodes:
            node.stop()
        for node in self.cluster.nodes:
            node.start()
        self.cluster.wait_settled()
        self.assertEqual(
            json.loads(self.watch("--from-index", str(read + 1)).stdout.readline())["index"], last
        )

    def test_compaction_is_reported(self):
        first = self.propose("set", key="a", value="x")
        for _ in range(24):
            self.propose("set", key="a", value="x" * 900_000)
        self.cluster.wait_settled()
        out, err = self.watch("--from-index", str(first)).communicate(timeout=20)
        self.assertEqual(out, "")
        self.assertRegex(err, r"changes before revision \d+ have been compacted")


if __name__ == "__main__":
    main()
