#!/usr/bin/env python3
"""Tests the section "Damaged files" of the recovery guide by running its commands."""
import os
import pathlib
import re
import subprocess
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import TIMEOUT  # noqa: E402
from command import main  # noqa: E402
from joined_cluster import JoinedCluster, find_token  # noqa: E402

GUIDE = pathlib.Path(__file__).resolve().parents[3] / "conf/guide/recovery.md"
ORDERS = {f"order/{i:02}": "x" for i in range(20)}


def find_in_log(node, text):
    """Returns the segment that contains the text, and the offset in it."""
    return next(
        (path, offset)
        for path in sorted(node.path.glob("wal/*.log"))
        if (offset := path.read_bytes().find(text)) >= 0
    )


def flip_bit(node, text):
    path, offset = find_in_log(node, text)
    with open(path, "r+b") as file:
        os.pwrite(file.fileno(), bytes([text[0] ^ 1]), offset)


def write_orders(node):
    for key, value in ORDERS.items():
        node.put(key, value)


class Guide(unittest.TestCase):
    def setUp(self):
        section = GUIDE.read_text().split("## Damaged files")[1].split("\n## ")[0]
        commands = re.findall(r"host\d\$ (?:moonkeeper )?([^#\n]*)", section)
        self.scrub, self.move_aside, self.replace, self.recover = map(str.split, commands)

    def test_scrub_saves_the_quorum_of_the_next_start(self):
        with JoinedCluster() as cluster:
            n1, *damaged = cluster.nodes
            write_orders(n1)
            cluster.wait_settled()
            for node in damaged:
                flip_bit(node, b"order/10")
            for node in damaged:
                node.cli(*self.scrub)
                self.assertIn("storage_repaired", node.problems())
            cluster.crash()
            for node in damaged:
                self.assertIsNone(node.try_start())
            self.assertEqual(damaged[0].values("order/"), ORDERS)

    def lose_end_of_log(self, damage):
        with JoinedCluster() as cluster:
            n1, n2, n3 = cluster.nodes
            n2.stop(TIMEOUT)
            while len(list(n3.path.glob("wal/*.log"))) < 2:
                n3.put("padding", "x" * 10000)
            write_orders(n3)
            cluster.crash()
            damage(*find_in_log(n3, b"order/00"))
            self.assertIn("Keep this directory", n3.try_start())

            for node in n2, n1:
                node.start()
            subprocess.run(
                [word.replace("/var/lib/moonkeeper", n3.data) for word in self.move_aside],
                check=True,
            )
            n3.set_up("join", find_token(n1.cli_until_accepted(*self.replace)))
            n3.start()
            self.assertEqual(n3.values("order/"), ORDERS)

    def test_truncated_segment_loses_no_write(self):
        self.lose_end_of_log(os.truncate)

    def test_deleted_segment_loses_no_write(self):
        self.lose_end_of_log(lambda path, _: path.unlink())

    def test_only_node_survives_damage_that_its_snapshot_covers(self):
        with JoinedCluster(1) as cluster:
            (node,) = cluster.nodes
            write_orders(node)
            node.cli("snapshot", "save")
            node.put("order/later")
            node.stop(TIMEOUT)
            flip_bit(node, b"order/00")
            self.assertIn("moonkeeper recover", node.try_start())
            node.cli(*self.recover, "--yes", "-c", node.config)
            node.start()
            self.assertEqual(node.values("order/"), {**ORDERS, "order/later": "x"})
            self.assertTrue(list(node.path.rglob("*.corrupt")))

    def test_recover_ends_the_quarantine_of_a_damaged_marker(self):
        with JoinedCluster(1) as cluster:
            (node,) = cluster.nodes
            write_orders(node)
            node.stop(TIMEOUT)
            for name in "conflict", "diverged", "addresses":
                (node.path / name).write_text("damaged")
            node.cli(*self.recover, "--yes", "-c", node.config)
            node.start()
            self.assertEqual(node.values("order/"), ORDERS)
            self.assertFalse((node.path / "conflict").exists())


if __name__ == "__main__":
    main()
