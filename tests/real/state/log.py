#!/usr/bin/env python3
"""Tests `moonkeeper log` on valid, torn, corrupt and in-use data directories."""
import json
import os
import shutil
import sys
import threading
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402

WRITES = 40


def contents(directory):
    """Returns {path: (contents, mtime)} for all files in the directory."""
    found = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            path = os.path.join(parent, name)
            with open(path, "rb") as f:
                found[path] = (f.read(), os.stat(path).st_mtime_ns)
    return found


class Log(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = Cluster(BINARY, n=1, election_ms=SHORT_ELECTION_MS)
        with cls.cluster as cluster:
            node = cluster.nodes[0]
            cluster.wait_leader()
            endpoint = ["-e", f"127.0.0.1:{node.client}"]
            for i in range(WRITES):
                assert moonkeeper("kv", "set", f"k{i}", "v" * 100, *endpoint).returncode == 0
                if i == WRITES // 2:
                    assert moonkeeper("snapshot", "save", *endpoint).returncode == 0
            assert node.stop() == 0
            cls.original = cluster.directory + "-data"
            shutil.copytree(node.data, cls.original)

    @classmethod
    def tearDownClass(cls):
        shutil.rmtree(cls.original)

    def setUp(self):
        self.data = self.original + "-copy"
        shutil.copytree(self.original, self.data)
        self.addCleanup(shutil.rmtree, self.data)

    def log(self, *args):
        before = contents(self.data)
        done = moonkeeper("log", self.data, *args)
        self.assertEqual(contents(self.data), before, "the data directory was modified")
        return done

    def json(self, *args):
        done = self.log("-o", "json", *args)
        return done.returncode, json.loads(done.stdout)

    def change(self, name, offset, data):
        with open(os.path.join(self.data, name), "r+b") as f:
            f.seek(offset)
            f.write(data)

    def flip(self, name, offset):
        with open(os.path.join(self.data, name), "rb") as f:
            f.seek(offset)
            byte = f.read(1)[0]
        self.change(name, offset, bytes([byte ^ 0x40]))

    def test_lists_entries_segments_and_snapshots(self):
        code, found = self.json()
        self.assertEqual(code, 0)
        self.assertEqual(
            (found["verdict"], found["node"], found["process"], found["torn"], found["corruption"]),
            ("valid", "n1", None, None, None),
        )
        entries = found["entries"]
        self.assertEqual(
            [x["index"] for x in entries],
            list(range(entries[0]["index"], found["last"]["index"] + 1)),
        )
        commands = [x for x in entries if x["kind"] == "command"]
        self.assertTrue(
            commands and all(x["machine"] == "kv" and x["bytes"] > 100 for x in commands)
        )
        self.assertEqual(commands[-1]["command"], f"set k{WRITES - 1}")
        segments = found["segments"]
        self.assertEqual(sum(x["entries"] for x in segments), len(entries))
        for x in entries:
            self.assertLess(
                x["offset"], next(s["used_bytes"] for s in segments if s["file"] == x["file"])
            )
        (snapshot,) = found["snapshots"]
        self.assertGreater(snapshot["pairs"], WRITES // 2)
        table = self.log().stdout
        for text in (
            "n1 of cluster",
            "wal/0000000000000001.log",
            "snapshot/",
            "command",
            "set k",
            "valid",
        ):
            self.assertIn(text, table)
        self.assertEqual(self.log("-o", "simple").stdout, "valid\n")

    def test_arguments_are_listed_only_on_request(self):
        self.assertFalse([x for x in self.json()[1]["entries"] if "args" in x])
        self.assertIn(
            {"key": "k1", "value": "v" * 100},
            [x.get("args") for x in self.json("--args")[1]["entries"]],
        )
        self.assertIn("requires -o json", self.log("--args").stderr)

    def test_a_range_of_entries(self):
        last = self.json()[1]["last"]["index"]
        found = self.json("--from", str(last - 4), "--to", str(last - 2))[1]
        self.assertEqual([x["index"] for x in found["entries"]], [last - 4, last - 3, last - 2])
        self.assertEqual(self.json("--from", str(last + 1))[1]["entries"], [])
        self.assertEqual(self.log("--from", "x").returncode, 2)

    def test_verify_valid_directory(self):
        done = self.log("--verify")
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertIn("all log and snapshot checksums verified", done.stdout)

    def test_torn_last_write_is_reported_but_valid(self):
        found = self.json()[1]
        last = found["entries"][-1]
        with open(os.path.join(self.data, last["file"]), "rb") as f:
            f.seek(last["offset"])
            rest = len(f.read())
        # Simulate a torn write: keep only the header of the last record.
        self.change(last["file"], last["offset"] + 48, bytes(rest - 48))
        self.assertEqual(self.json()[1]["verdict"], "corrupt")  # The node has stopped cleanly.
        os.remove(os.path.join(self.data, "watermark"))
        code, torn = self.json("--verify")
        self.assertEqual(
            (code, torn["verdict"], torn["torn"]),
            (0, "torn", {"file": last["file"], "offset": last["offset"]}),
        )
        self.assertEqual(torn["last"]["index"], last["index"] - 1)
        self.assertIn("will be truncated at the next start", self.log().stdout)

    def test_corruption_is_reported_with_its_offset(self):
        entry = self.json()[1]["entries"][5]
        self.flip(entry["file"], entry["offset"] + 60)
        for args in ((), ("--verify",)):
            done = self.log(*args)
            self.assertEqual(done.returncode, 1)
            self.assertIn(f"{entry['file']} is corrupt at byte {entry['offset']}", done.stderr)
        code, found = self.json()
        self.assertEqual((code, found["verdict"]), (1, "corrupt"))
        self.assertEqual(
            found["entries"][-1]["index"], entry["index"] - 1
        )  # Earlier entries are listed.

    def test_verify_detects_a_corrupt_snapshot(self):
        (snapshot,) = self.json()[1]["snapshots"]
        self.flip(snapshot["file"], snapshot["bytes"] // 2)
        self.assertEqual(self.log().returncode, 0)
        done = self.log("--verify")
        self.assertEqual(done.returncode, 1)
        self.assertRegex(done.stderr, f"{snapshot['file']} is corrupt at byte [0-9]+")

    def test_snapshots_that_cannot_be_listed_are_not_valid(self):
        path = os.path.join(self.data, "snapshot")
        shutil.rmtree(path)
        os.symlink("snapshot", path)
        done = moonkeeper("log", self.data, "--verify")
        self.assertIn("cannot list", done.stderr)
        self.assertNotIn("valid", done.stdout)

    def test_missing_and_unexpected_files_are_reported(self):
        os.rename(
            os.path.join(self.data, "wal/0000000000000001.log"),
            os.path.join(self.data, "wal/renamed"),
        )
        done = self.log()
        self.assertEqual(done.returncode, 1)
        self.assertIn(f"unexpected file {self.data}/wal/renamed", done.stderr)
        os.remove(os.path.join(self.data, "identity.copy"))
        self.flip("identity", 60)
        self.assertEqual(self.log().returncode, 1)
        os.remove(os.path.join(self.data, "identity"))
        done = self.log()
        self.assertEqual(done.returncode, 1)
        self.assertIn("is not a data directory", done.stderr)
        done = moonkeeper("log", self.data + "/nothing")
        self.assertEqual(done.returncode, 1)
        self.assertFalse(os.path.exists(self.data + "/nothing"))

    def test_concurrent_with_a_writing_node(self):
        with Cluster(BINARY, n=1, election_ms=SHORT_ELECTION_MS) as cluster:
            node = cluster.nodes[0]
            cluster.wait_leader()
            end = threading.Event()

            def write():
                while not end.is_set():
                    moonkeeper("bench", "-e", f"127.0.0.1:{node.client}", "--for", "300ms")

            writer = threading.Thread(target=write)
            writer.start()
            try:
                lasts = []

                def read():
                    done = moonkeeper("log", node.data, "--verify", "-o", "json")
                    self.assertEqual(done.returncode, 0, done.stderr)
                    found = json.loads(done.stdout)
                    self.assertEqual(found["process"], node.node_pid())
                    lasts.append(found["last"]["index"])
                    return len(lasts) >= 10 and lasts[0] < lasts[-1]

                wait_until(read, 120, "ten reads of a growing log")
                self.assertEqual(lasts, sorted(lasts))
                self.assertIn(
                    "in use    by process", moonkeeper("log", node.data, "--verify").stdout
                )
            finally:
                end.set()
                writer.join()
            self.assertEqual(node.stop(), 0)  # The reader did not disturb the node.


if __name__ == "__main__":
    main()
